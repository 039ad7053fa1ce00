"""The site that loses most: its records, the rule for noise, the verdict and the report."""

import math

import numpy as np
import pytest

from flwr_robustcomp.observers.records.schema import RoundLine
from flwr_robustcomp.observers.records.sites import Evaluation, evaluations_in, site_fields
from flwr_robustcomp.observers.records.tensorboard import scalars
from flwr_robustcomp.simulations.report import report
from flwr_robustcomp.simulations.report.section import Run, Section, Study
from flwr_robustcomp.simulations.report.sites import worst_site, worst_sites
from flwr_robustcomp.simulations.report.trial import verdict_of
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.suite import NO_ATTACK, Group, Suite, SuiteCell
from tests.simulations.trial.tiny_app import run, write_app

EVEN = [0.8] * 10
DEFAULT = {"strategy": "robust-compressed", "compressor": "drive"}


def but(value, node=3, others=EVEN):
    return [value if index == node else other for index, other in enumerate(others)]


def fields(values, examples=1000, name="accuracy"):
    """A value is None if the node does not evaluate."""
    sizes = np.broadcast_to(examples, len(values)).tolist()
    return site_fields({node: Evaluation(sizes[node], {name: x}) for node, x in enumerate(values) if x is not None})


def runs_of(*seeds, app="x", **options):
    """Each seed is a list of rounds, and each round a list of the sites' values."""
    runs = []
    for seed, rounds in enumerate(seeds):
        cell = SuiteCell(Group(0, NO_ATTACK, "", ""), Scenario.parse({"app": app, "nodes": len(rounds[0]), "seed": seed}))
        runs.append(Run(cell, [fields(values, **options) for values in rounds], {}))
    return runs


def compare(ours, theirs=EVEN, **options):
    """Compare each seed's final values with those of the unchanged app."""
    return worst_site(runs_of(*([values] for values in ours), **options), runs_of(*[[theirs]] * len(ours), **options))


def study_of(folder, name="trial", metric="accuracy", **recipes):
    """A recipe is its sites' values by seed, or None for an earlier release's runs. All pooled accuracies are equal."""
    (folder / "app.json").write_text('{"import_seconds": 0, "diffs": {"default": "+", "unfiltered": "+"}}')
    strategies = [{"name": label, **({"trim": 0} if label == "unfiltered" else {})} for label in recipes]
    base, attacks = {"app": "x", "rounds": 2, "nodes": 10}, [{"name": "zero", "partitions": [3]}]
    suite = Suite(title="T", base=base, strategies=strategies, attacks=attacks, byzantine=[0, 1], seeds=[0, 1, 2])
    runs = []
    for cell in suite.cells():
        label = cell.scenario.strategy.name
        size = 10**8 if label == "app" else 10
        record = {"round": 2, "accuracy": 0.8, "bytes": size, "link_bytes": size, "exchanges": 1}
        if recipes[label]:
            record |= fields(recipes[label][cell.scenario.seed], name=metric)
        runs.append(Run(cell, [{"round": 0}, {"round": 1, "accuracy": 0.1}, record], {}))
    return Study(folder, [Section(name, "T", suite.cells(), runs, {}, "accuracy", "higher", 1, {})], [])


def judge(folder, **recipes):
    return verdict_of(study_of(folder, **{"app": [EVEN] * 3, **recipes}))


@pytest.mark.slow
@pytest.mark.parametrize("old", [False, True])
def test_each_node_s_own_evaluation_is_recorded(tmp_path, old):
    folder = write_app(tmp_path, {"FedAvg(": "FedAvg(fraction_evaluate=0.6,", '{"node": ': '{"acc": 0.5, "node": '}, old=old)
    stock, plugin = run(folder), run(folder, **DEFAULT)
    for record in (*stock[1:], *plugin[1:]):
        sites = evaluations_in(record)
        assert len(sites) == 3 and all(site.examples == 10 + node for node, site in sites.items())
        assert np.average(record["site.loss"], weights=record["site_examples"]) == pytest.approx(record["nodes.loss"], rel=1e-6)
        assert all(set(site.metrics) == ({"acc", "loss"} if old else {"loss"}) for site in sites.values())
    assert [record.get("sites") for record in plugin] == [record.get("sites") for record in stock]


@pytest.mark.slow
def test_a_client_that_cannot_evaluate_is_no_site(tmp_path):
    changes = {"def evaluate(": "def unused(", 'task.np.save("model.npy", weights)': "(task.loss(weights), {})"}
    assert not any("sites" in record for record in run(write_app(tmp_path, changes, old=True)))


def test_the_fields_are_metrics_to_earlier_readers_and_no_scalars():
    record = fields([0.5, None, 0.7])
    assert set(RoundLine.model_validate({"cell": "a", "round": 1, **record}).model_extra) == set(record)
    assert not list(scalars(record))


@pytest.mark.parametrize("damage", [{"sites": 3}, {"sites": [None, 0.5]}, {"site_examples": [1]}, {"site_examples": [0, None]}])
def test_damaged_fields_are_left_out(damage):
    assert evaluations_in(fields([0.5, 0.7]) | damage) == {}


@pytest.mark.parametrize(
    ("finals", "examples", "finding"),
    [
        ([0.76] * 3, 10**6, "level"),
        ([0.74] * 3, 10**6, "worse"),
        ([0.7] * 3, 1000, "worse"),
        ([0.7] * 3, 50, "noise"),
        ([0.4], 50, "worse"),
        ([0.4, 0.4, 0.81], 1000, "unclear"),
    ],
)
def test_a_score_may_lose_a_margin_or_the_noise(finals, examples, finding):
    site = compare([but(final) for final in finals], examples=examples)
    assert (site.node, site.finding) == (3, finding)
    assert (site.gap.ours.values, site.gap.theirs.mean) == (tuple(finals), pytest.approx(0.8))


@pytest.mark.parametrize(("final", "finding"), [(0.1, "level"), (0.9, "level"), (1.2, "worse"), (math.nan, "worse")])
def test_a_loss_must_not_rise(final, finding):
    assert compare([but(final)] * 2, name="loss").finding == finding


def test_a_loss_near_zero_keeps_a_margin():
    stock, plugin = (runs_of([[2.0] * 10, last], name="loss") for last in ([0.01] * 10, but(0.05, others=[0.01] * 10)))
    assert worst_site(plugin, stock).finding == "level"


def test_the_main_metric_gives_name_and_direction():
    app = {"path": "x", "metric": "nodes.cost", "better": "lower"}
    assert compare([but(2.0)], name="cost", app=app).finding == "worse"
    assert compare([but(2.0)], name="cost") is None


def test_a_clear_loss_comes_before_a_larger_one_by_chance():
    assert compare([but(0.4, 0, but(0.7))], examples=but(5, 0, [1000] * 10)).node == 3


@pytest.mark.parametrize(("nodes", "examples", "swing"), [(10, 50, 0), (100, 10, 0), (100, 200, 0), (30, 5000, 0.05)])
def test_equal_models_are_not_refused_by_chance(nodes, examples, swing):
    """The recipe flips a tenth of the answers, the same on every seed. Each run also moves each site by ``swing``."""
    rng, refused, beyond_margin = np.random.default_rng(0), 0, 0
    for _ in range(10):
        right = rng.random((nodes, examples)) < 0.75
        flipped = rng.random((nodes, examples)) < np.where(right, 0.05 / 0.75, 0.05 / 0.25)
        finals = [answers.mean(1) + swing * rng.normal(size=(3, 1, nodes)) for answers in (right ^ flipped, right)]
        site = worst_site(*(runs_of(*final.clip(0, 1).tolist(), examples=examples) for final in finals))
        refused += site.loses
        beyond_margin += site.finding != "level"
    assert refused == 0 < beyond_margin


def test_a_sampled_site_is_compared_in_its_last_common_round_unless_that_is_early():
    stock = runs_of([EVEN] * 6 + [but(0.7), but(0.9)])
    site = worst_site(runs_of([EVEN] * 6 + [but(0.4), but(None)]), stock)
    assert (site.node, site.gap.ours.values, site.gap.theirs.values) == (3, (0.4,), (0.7,))
    site = worst_site(runs_of([but(0.4)] * 6 + [but(None)] * 2), stock)
    assert (site.compared, site.finding) == (9, "level")


def test_a_lost_site_is_named_and_costs_the_recommendation(tmp_path):
    verdict = judge(tmp_path, default=[but(0.5)] * 3)
    assert not verdict.recipe and not verdict.diff
    assert all(part in verdict.headline for part in ("node 3", "50.0", "80.0"))
    assert "partition-3 = {trusted = true}" in "".join(verdict.lines)
    clean = [cell for cell in verdict.grades if cell.group.strategy == "default" and not cell.group.byzantine]
    assert {verdict.grades[cell] for cell in clean} == {"weak"}
    assert judge(tmp_path, default=[but(0.77)] * 3).recipe == "default"
    assert not judge(tmp_path, default=[but(0.3), but(0.3), but(0.81)]).recipe


def test_a_recipe_that_keeps_the_site_replaces_the_default(tmp_path):
    verdict = judge(tmp_path, default=[but(0.5)] * 3, sparse=[but(0.6)] * 3, other=[EVEN] * 3)
    assert verdict.recipe == "other" and "node 3" in "".join(verdict.lines)


def test_trust_is_not_advised_if_all_sites_lose_or_the_app_is_private(tmp_path):
    lost = [but(0.5)] * 3
    for verdict in (judge(tmp_path, default=[[0.5] * 10] * 3), judge(tmp_path, default=lost, unfiltered=lost)):
        assert not verdict.recipe and "trusted" not in "".join(verdict.lines)


@pytest.mark.parametrize(("app", "default"), [(None, None), (None, [but(0.5)] * 3), ([EVEN] * 3, None)])
def test_runs_without_figures_by_site_show_none(tmp_path, app, default):
    study = study_of(tmp_path, app=app, default=default)
    verdict = verdict_of(study)
    assert verdict.recipe == "default" and "sites" not in [table.name for table in verdict.tables]
    table = worst_sites(study.sections[0])
    assert table is None or {row[0] for row in table.rows} == {"app"}  # under attack


def test_a_byzantine_node_is_never_the_worst_site(tmp_path):
    study = study_of(tmp_path, app=[EVEN] * 3, default=[but(0.7, 5, but(0.5))] * 3)
    rows = [row[1:3] for row in worst_sites(study.sections[0]).rows if row[0] == "default"]
    assert [site for _, site in rows] == ["node 3", "node 5"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["trial", "suite"])
def test_the_page_shows_the_site_once_and_escapes_its_metric(tmp_path, monkeypatch, name):
    study = study_of(tmp_path, name, "<i>accuracy", app=[EVEN] * 3, default=[but(0.5)] * 3)
    monkeypatch.setattr("flwr_robustcomp.simulations.report.read_study", lambda folder: study)
    monkeypatch.setattr("flwr_robustcomp.simulations.report.page.STILLS", 0)
    page = report(tmp_path)[0].read_text("utf-8")
    assert page.count('<th scope="row">node 3</th>') == 1
    assert "&lt;i&gt;accuracy" in page and "<i>accuracy" not in page
