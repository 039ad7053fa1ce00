"""The command line outside a clone: the demo, the examples in the help, and direct references."""

import importlib.metadata
import json
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from flwr_robustcomp.cli import installation as origin
from flwr_robustcomp.cli.installation import or_example

ROOT = Path(__file__).parents[2]

_HELP = """
import sys
from flwr_robustcomp.cli import app
commands = ["demo", "new", "run", "compare", "report", "watch", "reproduce", "compressors", "doctor"]
for arguments in [["--version"], ["--help"], *([command, "--help"] for command in commands)]:
    assert app(arguments, standalone_mode=False) == 0
    assert "torch" not in sys.modules, arguments
"""


@pytest.mark.slow
def test_version_and_help_import_no_torch():
    subprocess.run([sys.executable, "-c", _HELP], cwd=ROOT, check=True)


@pytest.mark.slow
def test_the_demo_runs_in_an_empty_folder_without_ray(main, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    done = main("demo", "--set", "rounds=1", "--set", "byzantine=[0]")
    assert done.returncode == 0, done.stderr
    assert "dense FedAvg" in (tmp_path / "out/demo/report.html").read_text(encoding="utf-8")


def test_the_demo_names_its_extra_before_it_runs(main, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "vl_convert", None)
    done = main("demo")
    assert (done.returncode, done.stderr.count("\n")) == (2, 1)
    assert "flwr-robustcomp[demo] @ file:" in done.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("command", ["run", "compare"])
def test_the_example_in_the_help_finds_its_file(main, command):
    _, _, example = main(command, "--help").stdout.partition("Example: robustcomp")
    done = main(*shlex.split(example), "--dry-run")
    assert done.returncode == 0, done.stderr


def test_a_users_examples_folder_hides_the_shipped_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("examples").mkdir()
    assert or_example(Path("examples/demo.toml")) == Path("examples/demo.toml")


@pytest.mark.parametrize(
    ("recorded", "url"),
    [
        ({"url": "https://example.org/a.whl", "archive_info": {}}, "https://example.org/a.whl"),
        ({"url": "ssh://example.org/a", "vcs_info": {"vcs": "git", "commit_id": "abc"}}, "git+ssh://example.org/a@abc"),
        ({"url": "https://example.org/a.zip", "subdirectory": "b"}, "https://example.org/a.zip#subdirectory=b"),
        ({"url": ROOT.as_uri(), "dir_info": {}}, ROOT.as_uri()),
        ({"url": (ROOT / "deleted.whl").as_uri(), "archive_info": {}}, None),
        (None, None),
    ],
    ids=["wheel", "git", "subdirectory", "folder", "deleted", "index"],
)
def test_a_new_app_depends_on_the_source_of_this_installation(recorded, url, main, tmp_path, monkeypatch):
    if recorded:
        (tmp_path / "direct_url.json").write_text(json.dumps(recorded))
    distribution = importlib.metadata.distribution
    ours = importlib.metadata.Distribution.at(tmp_path)
    monkeypatch.setattr(importlib.metadata, "distribution", lambda name: ours if "robustcomp" in name else distribution(name))
    monkeypatch.setattr(origin, "_CLONE", tmp_path)
    done = main("new", "my-app")
    assert _references(tmp_path / "my-app/pyproject.toml") == ([url] if url else [])
    assert ("warning" in done.stdout) == (url is None)


def test_no_example_asks_an_index_for_this_package():
    assert [file for file in ROOT.glob("examples/**/pyproject.toml") if None in _references(file)] == []


def _references(file):
    dependencies = tomllib.loads(file.read_text(encoding="utf-8"))["project"]["dependencies"]
    return [requirement.url for requirement in map(Requirement, dependencies) if requirement.name == "flwr-robustcomp"]
