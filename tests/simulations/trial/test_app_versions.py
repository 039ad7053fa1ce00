"""Which edits of an app start new runs."""

import pytest

from flwr_robustcomp.simulations.comparison.compare import compare
from flwr_robustcomp.simulations.scenario.suite import Suite
from tests.simulations.trial.tiny_app import write_app


@pytest.mark.slow
def test_an_edit_starts_new_runs_and_an_undone_edit_finds_the_old_ones(tmp_path):
    folder = write_app(tmp_path / "app")
    suite = Suite.parse({"title": "T", "base": {"app": str(folder), "nodes": 3}, "strategies": ["app"], "byzantine": [0]})
    module = max(folder.rglob("*.py"), key=lambda file: file.stat().st_size)
    source = module.read_text()
    finished = []
    for added, runs in (("", 1), ("\n# a note\n", 2), ("", 2)):
        module.write_text(source + added)
        compare({"t": suite}, tmp_path / "out", jobs=1, finished=lambda scenario, record: finished.append(scenario))
        assert len(finished) == runs
