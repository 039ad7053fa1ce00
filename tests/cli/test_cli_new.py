"""`robustcomp new` writes apps that learn, are compressed, and have what Flower's hub asks for."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from typer.testing import CliRunner

from benchmarks.apps.folders import accuracy_in, run_config_of, run_in_process
from flwr_robustcomp.cli.new import FRAMEWORKS
from tests.support.command_line import Main


@pytest.mark.slow
@pytest.mark.usefixtures("digits_read_once")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # what Flower's command line calls deprecated is not ours to mend
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_new_app_learns_and_builds(
    framework: str, main: Main, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    name, package = f"my-{framework}-app", f"my_{framework}_app"  # Flower keeps the folder on its path
    done = main("new", name, "--framework", framework, "--publisher", "somebody")
    assert done.returncode == 0, done.stderr
    assert f"flwr run {name} --stream" in done.stdout
    folder = tmp_path / name
    sizes = run_in_process(folder, package, nodes=5)
    assert (accuracy_in(capsys.readouterr().out) or 0) > 0.8
    assert len(sizes) == 5 * run_config_of(folder)["num-server-rounds"]
    assert max(sizes) < {"pytorch": 4 * 19_210 / 12, "numpy": 8 * 4_810 + 100}[framework]  # the small one is exact

    project = tomllib.loads((folder / "pyproject.toml").read_text(encoding="utf-8"))
    assert (project["project"]["name"], project["tool"]["flwr"]["app"]["publisher"]) == (name, "somebody")
    assert f"flwr-robustcomp @ {Path(__file__).resolve().parents[2].as_uri()}" in project["project"]["dependencies"]
    assert project["tool"]["hatch"]["metadata"]["allow-direct-references"]
    from flwr.cli.app import app as flwr

    monkeypatch.chdir(folder)
    built = CliRunner().invoke(flwr, ["build"])  # checks the metadata
    assert built.exit_code == 0, built.output
    assert list(folder.glob("*.fab"))


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["My App"], ["name", "small letters", "'My App'"]),
        (["class"], ["name", "Python's", "'class'"]),
        (["torch"], ["name", "no installed package", "'torch'"]),
        (["mine", "--framework", "numpi"], ["framework", "did you mean 'numpy'?"]),
        (["mine", "--publisher", 'a"b'], ["publisher", "spaces"]),
        (["there"], ["name", "new, writable folder", "'there'"]),
    ],
)
def test_what_cannot_be_an_app_is_one_line(arguments: list[str], words: list[str], main: Main, tmp_path: Path) -> None:
    (tmp_path / "there").mkdir()
    done = main("new", *arguments)
    assert done.returncode == 2
    assert done.stderr.count("\n") == 1
    assert all(word in done.stderr for word in words), done.stderr
