"""What a new user does first can be typed from the pages; `make tasks` measures the same blocks."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.docs.tasks import TASKS, Task, typed
from tests.docs.test_pages import COMMANDS_RUN, DIFFS
from tests.quickstart import PLAIN, ROBUST


@pytest.mark.parametrize("task", TASKS, ids=lambda task: task.wanted)
def test_its_sections_have_commands_that_a_test_runs(task: Task) -> None:
    blocks = task.blocks()
    assert {block.section for block in blocks} == set(task.sections)
    assert blocks[-1].language in ("sh", "text", "python")
    assert any(block.language == "sh" for block in blocks)
    assert f"docs/{task.page}" in COMMANDS_RUN | DIFFS


def test_an_app_that_is_changed_as_the_page_shows_is_the_robust_example(tmp_path: Path) -> None:
    app = shutil.copytree(PLAIN, tmp_path / "mine")
    (task,) = (task for task in TASKS if task.page == "index.md")
    commands = typed(task.blocks(), app, shell=lambda commands: commands).splitlines()
    assert commands[-1] == "flwr run . --stream --federation-config num-supernodes=5"
    for file in sources(ROBUST):  # which tests/test_quickstart.py runs
        assert sorted(lines(app / file)) == sorted(lines(ROBUST / file))
    for file in app.rglob("*.py"):
        compile(file.read_text(encoding="utf-8"), file.name, "exec")


def sources(app: Path) -> list[Path]:
    return [path.relative_to(app) for path in app.rglob("*") if path.suffix in (".py", ".toml")]


def lines(file: Path) -> list[str]:
    return file.read_text(encoding="utf-8").splitlines()
