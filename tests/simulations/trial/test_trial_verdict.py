"""The verdict on made-up results."""

import pytest

from flwr_robustcomp.simulations.report.link_time import saving
from flwr_robustcomp.simulations.report.section import Run, Section, Study
from flwr_robustcomp.simulations.report.trial import verdict_of
from flwr_robustcomp.simulations.scenario.suite import Suite

STOCK = ([0.9, 0.9, 0.9], 0.1, 10**8)


def judge(folder, **recipes):
    """A recipe is its accuracy by seed, its accuracy under attack, and its bytes."""
    (folder / "app.json").write_text('{"import_seconds": 1}')
    strategies = [{"name": name} for name in recipes]
    suite = Suite(title="T", base={"app": "x", "rounds": 1}, strategies=strategies, byzantine=[0, 1], seeds=[0, 1, 2])
    runs = []
    for cell in suite.cells():
        clean, attacked, size = recipes[cell.group.strategy]
        accuracy = attacked if cell.group.byzantine else clean[cell.scenario.seed]
        record = {"round": 1, "accuracy": accuracy, "bytes": size, "link_bytes": size, "exchanges": 1}
        runs.append(Run(cell, [{"round": 0}, record], {}))
    return verdict_of(Study(folder, [Section("trial", "T", suite.cells(), runs, {}, "accuracy", "higher", 1, {})], []))


def test_bytes_decide_only_among_accurate_and_robust_recipes(tmp_path):
    level = [0.895] * 3
    recipes = {"large": (level, 0.89, 900), "good": (level, 0.88, 90), "frail": (level, None, 9), "rough": ([0.8] * 3, 0.9, 1)}
    assert judge(tmp_path, app=STOCK, **recipes).recipe == "good"


@pytest.mark.parametrize(
    ("recipe", "words"),
    [
        (([0.9, 0.9, 0.9], 0.9, 10), "below 800 Mbit/s"),
        (([0.9, 0.9, 0.9], 0.9, 10**8), "slower"),
        (([0.9, 0.9, 0.9], 0.6, 10), "in part"),
        (([0.8, 0.81, 0.8], 0.8, 10), "not pay"),
        (([None, 0.9, 0.9], 0.8, 10), "not pay"),
        (([0.8, 0.92, 0.89], 0.8, 10), "--seeds"),
        (STOCK, "not pay"),
    ],
)
def test_conclusions(tmp_path, recipe, words):
    assert words in judge(tmp_path, app=STOCK, plugin=recipe).headline


def test_saved_time():
    stock = [{"link_bytes": 11e6, "exchanges": 2, "seconds": {"app": 50, "server": 1}}]
    plugin = [{"link_bytes": 1e6, "exchanges": 2, "seconds": {"app": 60, "node": 2, "server": 0.5}}]
    assert saving(stock, plugin, import_seconds=0.25).seconds(10) == 8 - 2
    warming_up = {**plugin[0], "seconds": {"node": 99}}
    assert saving(3 * stock, [warming_up, *plugin, *plugin], import_seconds=0.25).seconds(10) == 3 * 6
