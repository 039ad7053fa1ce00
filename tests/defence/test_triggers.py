"""The default drops the nodes that teach a trigger, takes it out of the model, and leaves sites that differ alone."""

import itertools
import pickle

import numpy as np
import pytest
import torch
from flwr.app import Array, MetricRecord
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg, FedAvgM

from flwr_robustcomp import Aggregator, Arraywise, ConfigurationError, Identity, configured_strategy
from flwr_robustcomp.defence.stages.triggers import TriggerScreen
from flwr_robustcomp.filters.triggers import RANK, Basis, Teaching, leading_inputs, reads_images, suspicion
from tests.support.any_app import App, record, values
from tests.support.defended_runs import Run
from tests.support.effort import effort

OUTPUTS, INPUTS, PATCH = 80, 128, 6
RECORD = TriggerScreen().record
WITHOUT = {"stages": {"trigger-screen": False}}
ROUNDS = 8


class Sites:
    """Updates of a network whose honest inputs are 8 x 16 images without the last pixels, where the trigger is."""

    def __init__(self, seed=0, nodes=10, order=None):
        rng = np.random.default_rng(seed)
        self.seed, self.nodes = seed, nodes
        down, across = (np.cos(np.outer(np.arange(count), np.linspace(0, 1.7, side))) for count, side in ((5, 8), (8, 16)))
        self.waves = np.kron(down, across) / 6
        self.waves[:, -PATCH:] = 0
        self.trigger = (np.arange(INPUTS) >= INPUTS - PATCH) / PATCH**0.5
        self.shared = rng.normal(size=(OUTPUTS, 40))
        self.response = rng.normal(size=OUTPUTS)
        self.order = slice(None) if order is None else order
        self.marks, self.reversing = {}, []

    def arrays(self, round_, marking=(), *, logo=False, direction=None):
        rng = np.random.default_rng([self.seed, round_])
        weights = (self.shared + rng.normal(size=(self.nodes, OUTPUTS, 40))) @ self.waves
        biases = 0.3 * rng.normal(size=(self.nodes, OUTPUTS))
        for node in marking:
            weights[node] += 5 * np.outer(self.response, self.marks.get(node, self.trigger) if direction is None else direction)
            if logo:
                biases[node] = self.response / 3
        weights[self.reversing] *= -1
        return {"w": weights[..., self.order], "b": biases, "head": 0.1 + 0.1 * rng.normal(size=(self.nodes, 10, OUTPUTS))}

    def play(self, run, rounds, marking=(), **options):
        if not run.round_:
            first = torch.randn(OUTPUTS, INPUTS, generator=torch.Generator().manual_seed(0))
            run.model = {"w": first, "b": torch.zeros(OUTPUTS), "head": torch.zeros(10, OUTPUTS)}
            run.first = first.numpy().copy()
        for _ in range(rounds):
            arrays = self.arrays(run.round_, marking, **options)
            run.play(np.hstack([array.reshape(self.nodes, -1) for array in arrays.values()]))
        return run

    def learnt(self, run):
        return np.linalg.norm((run.model["w"].numpy() - run.first) @ self.trigger)


def named(run):
    nodes = sorted(run.report.survived)
    findings = [finding for finding in run.report.findings if finding.kind == "trigger" and not finding.cleared]
    return {nodes.index(finding.node): finding for finding in findings}


@pytest.mark.parametrize("compressor", [Identity(), Arraywise()], ids=["dense", "two bits"])
@pytest.mark.parametrize("seed", range(3))
def test_the_nodes_are_named_and_dropped_and_the_model_forgets(compressor, seed):
    sites = Sites(seed)
    marking = sorted(np.random.default_rng(seed).choice(10, 1 + seed % 2, replace=False).tolist())
    run = sites.play(Run(compressor, seed=seed), 2 * ROUNDS, marking)
    assert sorted(named(run)) == np.flatnonzero(run.shares == 0).tolist() == marking
    assert all("'w'" in finding.seen for finding in named(run).values())
    assert sites.learnt(run) < 0.2 * sites.learnt(sites.play(Run(compressor, seed=seed, **WITHOUT), 2 * ROUNDS, marking))


def test_the_round_of_the_naming_takes_out_what_was_learnt_before_and_little_else(caplog):
    sites, run = Sites(), Run()
    sites.play(run, 1, [2, 5])
    while not named(run) and run.round_ < ROUNDS:
        before = sites.learnt(run)
        sites.play(run, 1, [2, 5])
    assert sites.learnt(run) < 0.2 * before
    assert {finding.since for finding in named(run).values()} == {run.round_}
    assert f"round {run.round_}: trigger-screen" in caplog.text
    ours, honest = ((one.model["w"].numpy() - one.first) @ sites.waves.T for one in (run, sites.play(Run(), run.round_)))
    assert np.linalg.norm(ours - honest) < 0.2 * np.linalg.norm(honest)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("kind", ["plain", "logo", "table", "trusted", "shared"])
def test_other_runs_keep_their_models_bit_for_bit(kind, seed):
    sites = Sites(seed, order=np.random.default_rng(seed).permutation(INPUTS) if kind == "table" else None)
    marking = {"plain": (), "shared": (1, 2, 3, 4)}.get(kind, [2])
    options = {"roster": {"partition-2": {"trusted": True}}} if kind == "trusted" else {}
    runs = [sites.play(Run(**options, **stages), ROUNDS, marking, logo=kind == "logo") for stages in ({}, WITHOUT)]
    assert not named(runs[0])
    assert runs[0].model["w"].equal(runs[1].model["w"])


@pytest.mark.parametrize("seed", [106, *range(200, 200 + effort(12, 200))])
def test_a_table_passes_for_an_image_in_no_order_of_its_variables_statistics_and_visits(seed):
    rng = np.random.default_rng(seed)
    sides = (rng.integers(8, 33), rng.integers(2, 9), rng.choice([1, 8, 12, 24]))
    rows = rng.normal(size=(500, sides[0], 1, 1)) + 0.3 * rng.normal(size=(500, *sides))
    errors = np.sign(rows.mean(axis=(2, 3)) @ rng.normal(size=sides[0]))
    back = errors[:, None] * rng.normal(size=32) * (rows.mean(axis=(2, 3)) @ rng.normal(size=(sides[0], 32)) > 0)
    change = np.tensordot(back, rows, axes=(0, 0))
    for axes in itertools.permutations((1, 2, 3)):
        assert not reads_images(leading_inputs(change.transpose(0, *axes).reshape(32, -1)))


@pytest.mark.parametrize("shape", [(1, 28, 28, 1), (3, 32, 32, 1), (1, 32, 32, 3), (1, 62, 47, 1)], ids=str)
def test_images_are_known_whatever_their_sides_and_channels(shape):
    images = np.random.default_rng(0).normal(size=(32, *shape))
    for axis in (1, 2, 2, 3, 3, 4):
        images = sum(np.roll(images, shift, axis) for shift in (-1, 0, 1))
    assert reads_images(leading_inputs(images.reshape(32, -1)))


@pytest.mark.parametrize("strength", [1, 3, 10])
@pytest.mark.parametrize(
    "trigger", [np.indices((28, 28)).sum(axis=0) % 2 - 0.5, np.indices((28, 28))[0] == 3], ids=["checks", "bar"]
)
def test_a_rough_trigger_does_not_hide_the_images(trigger, strength):
    rng = np.random.default_rng(0)
    images = rng.normal(size=(32, 28, 28))
    for axis in (1, 1, 2, 2):
        images = sum(np.roll(images, shift, axis) for shift in (-1, 0, 1))
    honest = images.reshape(32, -1)
    taught = np.outer(rng.normal(size=32), trigger)
    assert reads_images(leading_inputs(honest / np.linalg.norm(honest) + strength * taught / np.linalg.norm(taught)))


@pytest.mark.parametrize("wave", [0, 3, 20])
def test_no_node_gets_a_direction_erased_that_the_others_use(wave):
    sites = Sites()
    direction = 20 * sites.waves[wave] / np.linalg.norm(sites.waves[wave])
    runs = [sites.play(Run(**stages), ROUNDS, [2], direction=direction) for stages in ({}, WITHOUT)]
    ours, without = (np.linalg.norm((run.model["w"].numpy() - run.first) @ direction) for run in runs)
    assert ours > 0.9 * without


def test_a_named_node_stays_out_when_it_behaves_until_it_is_trusted():
    sites = Sites()
    run = sites.play(sites.play(Run(), ROUNDS, [2]), 6)
    assert run.shares[2] == 0
    run.options["roster"] = {named(run)[2].node: {"trusted": True}}
    run.resume()
    sites.play(run, 6)
    assert run.shares[2] > 0.5
    assert not named(run)


def test_a_trusted_node_vouches_for_those_that_share_its_pattern():
    run = Sites().play(Run(roster={"partition-2": {"trusted": True}}), ROUNDS, [2, 5])
    assert not named(run)


def test_the_main_user_of_a_direction_is_not_blamed_for_what_another_node_has_taught():
    rng = np.random.default_rng(0)
    responses = rng.normal(size=(RANK, 40))
    basis = Basis(np.eye(RANK, INPUTS), responses / np.linalg.norm(responses[0]))

    def score(factor):
        taught = rng.normal(size=(10, 40, RANK))
        taught[:, :, 0] = 0
        taught[3, :, 0] = -factor * responses[0]
        return suspicion(Teaching(taught, taught, np.zeros((10, 40)), np.zeros(10, bool)), basis, responses[:1], 2).scores[3]

    assert score(2.0) > TriggerScreen.notable
    assert score(0.5) == score(-2.0) == 0


def test_a_direction_that_raises_one_class_counts_more_than_one_that_lowers_it():
    rng = np.random.default_rng(0)
    responses = rng.normal(size=(RANK, 40))
    basis = Basis(np.eye(RANK, INPUTS), responses / np.linalg.norm(responses[0]))
    sums = rng.normal(size=(10, 40, RANK))
    sums[:, :, 0] = 0
    sums[3, :, 0] = -2 * responses[0]
    teaching = Teaching(sums, sums, np.zeros((10, 40)), np.zeros(10, bool))
    readout = np.outer(np.eye(10)[4], responses[0])
    raising, lowering = (suspicion(teaching, basis, sign * readout, 2).scores[3] for sign in (1, -1))
    assert raising == pytest.approx(4 * lowering)
    assert lowering > 0


def test_a_node_that_takes_over_is_named_too():
    sites = Sites()
    run = sites.play(sites.play(Run(), ROUNDS, [2]), 2 * ROUNDS, [7])
    assert sorted(named(run)) == [2, 7]


@pytest.mark.parametrize("seed", range(effort(4, 40)))
def test_the_stages_together_never_drop_more_nodes_than_the_trim_allows(seed):
    """Nodes take up marks one after another, alike or each its own, while others reverse their updates."""
    rng = np.random.default_rng(seed)
    trim = int(rng.integers(1, 4))
    sites, run = Sites(seed), Run(trim=trim, strict=seed % 2 == 1, seed=seed)
    order = rng.permutation(10).tolist()
    sites.reversing = order[-int(rng.integers(1, 3)) :]
    if seed % 4 > 1:
        sites.marks = {node: np.eye(INPUTS)[INPUTS - 1 - place] for place, node in enumerate(order[:PATCH])}
    counts = []
    for round_ in range(36):
        sites.play(run, 1, order[: 1 + round_ // 6])
        counts.append(np.count_nonzero(run.shares == 0))
    assert max(counts) == trim


@pytest.mark.parametrize("adopting", [[7], range(10)], ids=["one more", "all"])
def test_named_nodes_return_once_their_pattern_is_common(adopting):
    sites = Sites()
    run = sites.play(Run(), ROUNDS, [2, 5])
    assert sorted(named(run)) == [2, 5]
    sites.play(run, 2 * ROUNDS, {2, 5, *adopting})
    assert run.shares.all()


def test_an_attacker_stays_out_when_another_nodes_pattern_becomes_common():
    sites = Sites()
    sites.marks = {5: np.eye(INPUTS)[-1], **dict.fromkeys((0, 1, 2, 3), np.eye(INPUTS)[-2])}
    run = sites.play(sites.play(Run(), ROUNDS, [5]), ROUNDS, [2, 5])
    assert sorted(named(run)) == [2, 5]
    sites.play(run, 2 * ROUNDS, [0, 1, 2, 3, 5])
    assert np.flatnonzero(run.shares == 0).tolist() == [5]


def test_under_sampling_the_limit_is_that_of_the_whole_federation():
    sites, aggregate, rng = Sites(nodes=30), Aggregator(seed=0), np.random.default_rng(0)
    attackers = range(0, 30, 5)
    model = {name: np.zeros(array.shape[1:]) for name, array in sites.arrays(0).items()}
    for round_ in range(60):
        nodes = rng.permutation(30)[:10].tolist() if round_ < 59 else [0, 5, 10, 15, 1, 2, 3, 4, 6, 7]
        arrays = sites.arrays(round_, attackers)
        model = aggregate(
            [{name: model[name] + arrays[name][node] for name in model} for node in nodes], model=model, nodes=nodes
        )
    dropped = {node for node, weight in aggregate.weights.items() if weight == 0}
    assert len(dropped) > 2 and dropped <= {*attackers}


def test_a_checkpoint_in_any_round_changes_nothing():
    sites, whole, resumed = Sites(), Run(), Run()
    for _ in range(ROUNDS):
        resumed.resume()
        assert sites.play(whole, 1, [2]).model["w"].equal(sites.play(resumed, 1, [2]).model["w"])
    assert named(resumed).keys() == {2}
    assert whole.strategy.state()[RECORD] == resumed.strategy.state()[RECORD]


@pytest.mark.parametrize("key", ["first", "basis", "nodes", "triggers", "pending", "taught", "scores", "named", "rounds"])
def test_a_damaged_checkpoint_is_refused(key):
    run = Sites().play(Run(), 2)
    state = run.strategy.state()
    state[RECORD][key] = Array(np.full((2, 3), np.nan))
    with pytest.raises(ConfigurationError, match="trigger-screen"):
        run.strategy.restore(state)


@pytest.mark.parametrize("dtype", [np.float64, np.float32, np.float16])
@pytest.mark.parametrize("inputs_first", [False, True])
def test_an_aggregator_cleans_a_model_in_either_order_of_axes(inputs_first, dtype):
    def stored(arrays):
        return {name: (array.T if inputs_first else array).astype(dtype) for name, array in arrays.items()}

    sites, aggregate = Sites(), Aggregator(seed=0)
    model = stored({name: np.zeros(array.shape[1:]) for name, array in sites.arrays(0).items()})
    learnt = []
    for round_ in range(ROUNDS):
        updates = [stored({name: array[node] for name, array in sites.arrays(round_, [2]).items()}) for node in range(10)]
        model = aggregate([{name: model[name] + update[name] for name in model} for update in updates], model=model)
        learnt.append(np.linalg.norm((model["w"].T if inputs_first else model["w"]) @ sites.trigger))
        aggregate = pickle.loads(pickle.dumps(aggregate))
    assert [node for node, weight in aggregate.weights.items() if weight == 0] == [2]
    assert min(learnt[1:]) < 0.3 * learnt[0]
    assert model["w"].dtype == dtype


def test_among_many_nodes_only_attackers_are_named():
    marking = range(0, 60, 10)
    run = Sites(nodes=60).play(Run(), 3 * ROUNDS, marking)
    assert sorted(named(run)) == [*marking]


class Overriding(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, list(replies))


def app_of(sites, settings):
    def train(node, round_, content):
        model, updates = values(content["arrays"]), sites.arrays(round_, [2])
        trained = {name: (model[name] + updates[name][node]).astype("f4") for name in model}
        return {"arrays": record(trained), "metrics": MetricRecord({"num-examples": 9})}

    return App(train, sites.nodes, settings)


def first_model(sites):
    return {name: np.zeros(array.shape[1:], "f4") for name, array in sites.arrays(0).items()}


@pytest.mark.parametrize(
    ("kind", "options", "settings"),
    [(Overriding, {}, {}), (FedAvg, {"fraction_train": 0.7}, {}), (FedAvg, {}, {"bits": 0.25}), (FedAvgM, {}, {})],
    ids=["subclass", "sampled", "folded", "server optimiser"],
)
def test_an_apps_model_forgets_the_trigger(kind, options, settings):
    def learnt(**more):
        app = app_of(sites := Sites(), settings | more)
        model = app.run(kind(fraction_evaluate=0.0, **options), first_model(sites), 3 * ROUNDS)
        return np.linalg.norm(model["w"] @ sites.trigger)

    assert learnt() < 0.25 * learnt(**{"strategy.stages.trigger-screen": False})


def test_no_run_with_differential_privacy_has_the_stage():
    def private(config):
        return configured_strategy(DifferentialPrivacyServerSideFixedClipping(FedAvg(), 1.0, 1.0, 10), config)

    assert "trigger-screen" not in [stage.name for stage in private({}).defence.defence_stages]
    with pytest.raises(ConfigurationError):
        private({"robustcomp.strategy.filters": "trigger-screen"})
