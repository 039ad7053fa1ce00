"""The verdict on made-up results."""

import html
import re
from dataclasses import replace

import pytest

from flwr_robustcomp.simulations.report import report
from flwr_robustcomp.simulations.report.section import Run, Section, Study
from flwr_robustcomp.simulations.report.trial import verdict_of
from flwr_robustcomp.simulations.report.trial_results import saving
from flwr_robustcomp.simulations.scenario.flower_app import PEER
from flwr_robustcomp.simulations.scenario.suite import Suite

LEVEL = [0.9, 0.9, 0.9]
STOCK = (LEVEL, 0.1, 10**8)


def study_of(folder, start=0.1, **recipes):
    """A recipe is its accuracy by seed, its accuracy under attack, its bytes, and perhaps further metrics."""
    (folder / "app.json").write_text('{"import_seconds": 1, "diffs": {"default": "+", "other": "+"}}')
    special = {"peer": {"name": "app", "label": "peer", **PEER}, "root": {"name": "root", "root_partition": 0}}
    strategies = [special.get(name, {"name": name}) for name in recipes]
    suite = Suite(title="T", base={"app": "x", "rounds": 2}, strategies=strategies, byzantine=[0, 1], seeds=[0, 1, 2])
    runs = []
    for cell in suite.cells():
        clean, attacked, size, *others = recipes[cell.group.strategy]
        accuracy = attacked if cell.group.byzantine else clean[cell.scenario.seed]
        record = {"round": 2, "accuracy": accuracy, "bytes": size, "link_bytes": size, "exchanges": 1, **dict(*others)}
        runs.append(Run(cell, [{"round": 0}, {"round": 1, "accuracy": start}, record], {}))
    return Study(folder, [Section("trial", "T", suite.cells(), runs, {}, "accuracy", "higher", 1, {})], [])


def judge(folder, **recipes):
    return verdict_of(study_of(folder, **recipes))


@pytest.mark.parametrize(
    ("default", "other", "chosen"),
    [
        ((LEVEL, 0.86, 900), ([0.905] * 3, 0.89, 9), "default"),
        ((LEVEL, 0.5, 900), (LEVEL, 0.89, 9000), "other"),
        ((LEVEL, None, 900), (LEVEL, 0.89, 9000), "other"),
        ((LEVEL, 0.5, 900), ([0.8] * 3, 0.8, 9), "default"),
        (([0.8] * 3, 0.8, 900), (LEVEL, 0.5, 9000), "other"),
        ((LEVEL, 0.9, 900, {"server.f1": 0.0}), (LEVEL, 0.9, 9000, {"server.f1": 0.7}), "other"),
    ],
)
def test_the_default_is_chosen_unless_another_is_clearly_better(tmp_path, default, other, chosen):
    stock = (*STOCK, *other[3:])
    assert judge(tmp_path, app=stock, default=default, other=other).recipe == chosen


@pytest.mark.parametrize(
    ("stock", "recipe", "words", "advised"),
    [
        (STOCK, (LEVEL, 0.9, 10), "below 800 Mbit/s", True),
        (STOCK, (LEVEL, 0.9, 10**8), "for its defence", True),
        (STOCK, (LEVEL, 0.6, 10), "no attack that it withstands", True),
        (STOCK, (LEVEL, 0.6, 10), "limit the damage", True),
        (STOCK, (LEVEL, 0.6, 10**8), "No clear gain", False),
        (STOCK, STOCK, "No clear gain", False),
        ((LEVEL, 0.9, 10**8), (LEVEL, 0.9, 10**8), "No clear gain", False),
        ((LEVEL, 0.9, 10**8), (LEVEL, 0.3, 10), "does worse", False),
        (STOCK, ([0.8, 0.81, 0.8], 0.8, 10), "loses in accuracy", False),
        (STOCK, ([None, 0.9, 0.9], 0.8, 10), "loses in accuracy", False),
        ((*STOCK, {"nodes.f1": 0.7}), ([0.896] * 3, 0.9, 10, {"nodes.f1": 0.0}), "loses in nodes.f1", False),
        (STOCK, ([0.8, 0.92, 0.89], 0.8, 10), "--seeds", False),
        (STOCK, ([0.8, 0.99, 0.92], 0.8, 10), "--seeds", False),
        (([0.9, 0.1, 0.9], 0.1, 10**8), (LEVEL, 0.9, 10), "does not improve", False),
        (([None, 0.9, 0.9], 0.1, 10**8), (LEVEL, 0.9, 10), "does not improve", False),
    ],
)
def test_conclusions(tmp_path, stock, recipe, words, advised):
    verdict = judge(tmp_path, app=stock, default=recipe)
    assert words in verdict.headline
    assert bool(verdict.diff) == advised


def test_an_attack_that_does_no_harm_is_named(tmp_path):
    assert "did not harm" in judge(tmp_path, app=(LEVEL, 0.89, 10**8), default=(LEVEL, 0.9, 10)).findings[1].words
    assert "did not harm" not in judge(tmp_path, app=STOCK, default=(LEVEL, 0.9, 10)).findings[1].words


@pytest.mark.parametrize(
    ("start", "default", "colours"),
    [
        (0.8, (LEVEL, 0.86, 10, {"server.f1": 0.7}), ["holds", "beaten"]),  # a comparison's five points would pass it
        (0.1, (LEVEL, 0.83, 10, {"server.f1": 0.7}), ["holds", "holds"]),  # and would fail this one
        (0.1, (LEVEL, 0.9, 10, {"server.f1": 0.0}), ["weak", "weak"]),  # only the trial judges further metrics
    ],
)
def test_the_page_its_colours_and_the_printed_summary_give_one_verdict(tmp_path, monkeypatch, start, default, colours):
    study = study_of(tmp_path, start, app=(*STOCK, {"server.f1": 0.7}), default=default)
    monkeypatch.setattr("flwr_robustcomp.simulations.report.read_study", lambda folder: study)
    monkeypatch.setattr("flwr_robustcomp.simulations.report.page.STILLS", 0)
    path, lines, _ = report(tmp_path)
    page, printed, verdict = html.unescape(path.read_text("utf-8")), "\n".join(lines), verdict_of(study)
    holds = colours[1] == "holds"
    for text in (page, printed):
        assert verdict.headline in text
        assert ("It withstands" in text, "It does not hold under" in text) == (holds, not holds)
        assert "efault withstands" not in text and "is beaten" not in text
    assert re.findall(r'<td class="(\w+)" data-attack', page)[2:] == colours


@pytest.mark.parametrize(("accuracy", "gap"), [(0.91, "1 point better"), (0.897, "0.3 points worse"), (0.9001, "under 0.1")])
def test_a_gap_in_points(tmp_path, accuracy, gap):
    assert judge(tmp_path, app=STOCK, default=([accuracy] * 3, 0.9, 10)).findings[0].headline.startswith(gap)


@pytest.mark.parametrize(
    ("stock", "recipe", "basis", "spreads"),
    [
        ([0.9, 0.9 + 1e-7, 0.9], LEVEL, "one run of your app", 0),
        (LEVEL, [0.9, 0.91, 0.92], "3 draws", 1),
        ([0.9, 0.91, 0.9], [0.9, 0.91, 0.9], "seeds 0, 1.", 2),
        ([0.9, 0.91, 0.92], [0.9, 0.91, 0.92], "seeds 0 to 2", 2),
    ],
)
def test_a_seed_that_repeats_a_run_counts_once(tmp_path, stock, recipe, basis, spreads):
    study = study_of(tmp_path, app=(stock, 0.1, 10**8), default=(recipe, 0.9, 10))
    (section,) = study.sections
    for run in section.runs:
        run.records[-1].update({"server.accuracy": run.records[-1]["accuracy"], "train.seconds": run.cell.scenario.seed})
    words = verdict_of(study).findings[0].words
    assert basis in words and words.count("±") == spreads
    assert len(section.final(section.of(strategy="default", byzantine=0)).values) == len(set(recipe))


@pytest.mark.parametrize(
    ("compressor", "dimension", "reason"),
    [("arraywise", 650, "650 weights"), ("arraywise", 10**6, "#what-saves-nothing"), ("identity", 650, "dense")],
)
def test_no_saving_has_its_reason(tmp_path, compressor, dimension, reason):
    study = study_of(tmp_path, app=STOCK, default=(LEVEL, 0.9, 10**8))
    (section,) = study.sections
    runs = [
        replace(run, cell=replace(run.cell, scenario=run.cell.scenario.varied(compressor=compressor))) for run in section.runs
    ]
    verdict = verdict_of(replace(study, sections=[replace(section, runs=runs, dimension=dimension)]))
    assert reason in next(card.words for card in verdict.findings if card.headline == "no saving")


def test_saved_time():
    stock = [{"link_bytes": 11e6, "exchanges": 2, "seconds": {"app": 50, "server": 1}}]
    plugin = [{"link_bytes": 1e6, "exchanges": 2, "seconds": {"app": 60, "node": 2, "server": 0.5}}]
    assert saving(stock, plugin, import_seconds=0.25).seconds(10) == 8 - 2
    warming_up = {**plugin[0], "seconds": {"node": 99}}
    assert saving(3 * stock, [warming_up, *plugin, *plugin], import_seconds=0.25).seconds(10) == 3 * 6
    bundled = saving([{**stock[0], "link_objects": 210}], [{**plugin[0], "link_objects": 10}], import_seconds=0.25)
    assert bundled.seconds(10) - 6 == pytest.approx(200 / 2 * 0.1, rel=0.15)  # a round trip for each pair of objects


@pytest.mark.parametrize(("attacked", "named"), [(0.88, True), (0.6, False)])
def test_a_peer_that_defends_clearly_better_is_named(tmp_path, attacked, named):
    assert ("peer" in judge(tmp_path, app=STOCK, default=(LEVEL, 0.6, 10), peer=(LEVEL, attacked, 10**8)).headline) == named


@pytest.mark.parametrize(
    ("root", "words", "colour"),
    [
        ((LEVEL, 0.89), "29.0 points better", "holds"),
        (([0.8] * 3, 0.8), "10.0 points worse", "beaten"),
        ((LEVEL, 0.6), "same", "none"),
    ],
)
def test_a_root_is_compared_with_the_default_and_never_recommended(tmp_path, root, words, colour):
    verdict = judge(tmp_path, app=STOCK, default=(LEVEL, 0.6, 10), root=(*root, 10))
    assert (verdict.recipe, verdict.findings[-1].verdict) == ("default", colour)
    assert words in verdict.findings[-1].headline
    assert judge(tmp_path, app=STOCK, root=(*root, 10)) is None
