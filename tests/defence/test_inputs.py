"""The finding for a node with other inputs, and its exclusion from a strict run."""

import pickle
from pathlib import Path

import numpy as np
import pytest
import torch
from flwr.app import Array

from flwr_robustcomp import Aggregator, Arraywise, ConfigurationError, Drive, Identity, from_arrays
from flwr_robustcomp.defence.packed_updates import PackedUpdates
from flwr_robustcomp.defence.stages import inputs
from flwr_robustcomp.defence.stages.inputs import InputScreen
from flwr_robustcomp.observers.records.round_record import findings_in
from flwr_robustcomp.simulations.runs.run import run_scenario
from flwr_robustcomp.simulations.scenario.suite import Suite
from flwr_robustcomp.strategies import Stage, default_defence
from flwr_robustcomp.wire.plain import from_plain
from tests.support.defended_runs import Run

SHAPE = (40, 50)
RECORD = InputScreen().record


def updates(round_, marking=(), m=6):
    """Return updates that hardly move the last five columns, except for a faint trigger."""
    rng = np.random.default_rng(round_)
    rows = 0.7 + rng.normal(size=(m, *SHAPE))
    rows[[node not in marking for node in range(m)], :, -5:] *= 0.01
    return rows.reshape(m, -1)


def play(run, rounds, marking=(), claims=None):
    return [run.play(updates(run.round_, marking), claims) for _ in range(rounds)]


def named(run):
    nodes = sorted(run.report.survived)
    findings = [finding for finding in run.report.findings if finding.kind == "other inputs" and not finding.cleared]
    return {nodes.index(finding.node): finding for finding in findings}


def test_no_single_round_names_a_node():
    run = Run(strict=True)
    play(run, 1, [2])
    assert not named(run)
    play(run, 3, [2])
    ((node, finding),) = named(run).items()
    assert (node, finding.since) == (2, 1)
    assert "'w'" in finding.seen


@pytest.mark.parametrize("seed", range(3))
def test_a_late_trigger_is_named_with_a_round_from_before_it(seed):
    run = Run(strict=True, seed=seed)
    play(run, 9)
    assert not named(run)
    play(run, 12, [4])
    assert 2 < named(run)[4].since <= 10


def test_a_node_with_few_examples_is_not_named_but_its_claim_does_not_save_it():
    run = Run(strict=True)
    play(run, 3, [0], claims=[1] + [1000] * 5)
    assert not run.report.findings
    assert run.shares[0] == 0


def test_a_trigger_at_a_node_that_always_stood_out_is_dated_by_its_jump(monkeypatch):
    course = iter([1.5] * 7 + [9, 30])
    monkeypatch.setattr(inputs, "novelty", lambda profiles, trim: next(course) * (profiles[:, -1] == profiles[:, -1].max()))
    run = Run(strict=True)
    play(run, 9, [2])
    assert named(run)[2].since == 5


@pytest.mark.parametrize("shapes", [[(50, 40), (40, 1)], [(5, 5, 2, 40), (40, 1)]])
def test_a_layer_with_its_inputs_first_is_read_transposed(shapes):
    layers = updates(0, [2]).reshape(6, *SHAPE).swapaxes(1, 2).reshape(6, -1)
    aggregate = Aggregator(shapes=shapes, strict=True, seed=0)
    aggregate(np.hstack([layers, np.ones((6, 40))]))
    assert [node for node, weight in aggregate.weights.items() if weight == 0] == [2]


def test_a_head_on_a_frozen_backbone_is_watched():
    aggregate = Aggregator(shapes=[(50, 9), SHAPE], strict=True, seed=0)
    aggregate(np.hstack([np.zeros((6, 450)), updates(0, [2])]))
    assert aggregate.weights[2] == 0


def root(server_round, arrays):
    return {"w": from_arrays(arrays)["w"] - torch.tensor(updates(100 + server_round)[0]).float().view(SHAPE)}


@pytest.mark.parametrize("options", [{}, {"root": root}, {"roster": {f"partition-{i}": {"examples": 9} for i in range(6)}}])
def test_a_strict_run_drops_the_node_from_its_first_reply(options):
    run = Run(strict=True, **options)
    for _ in range(3):
        play(run, 1, [2])
        assert np.flatnonzero(run.shares == 0).tolist() == [2]
    verdict = run.report.filtered[named(run)[2].node]
    assert (verdict.filter, verdict.array) == ("input-screen", "w")


def test_a_dropped_node_returns_only_once_its_peak_has_faded():
    stages = [
        InputScreen(memory=0, fading=0.6) if stage.name == "input-screen" else stage for stage in default_defence(strict=True)
    ]
    run = Run(filters=stages)
    play(run, 3, [2])
    play(run, 2)
    assert run.shares[2] == 0
    play(run, 10)
    assert run.shares[2] > 0.5
    assert not named(run)


@pytest.mark.parametrize(("early", "remembered"), [([1.5, 1.5], True), ([0.5, 1.5], False)])
def test_a_faint_trigger_that_shows_twice_running_is_remembered_once_it_hides(early, remembered, monkeypatch):
    course = iter([*early, *[0.5] * 3])
    monkeypatch.setattr(inputs, "novelty", lambda profiles, trim: next(course) * (profiles[:, -1] == profiles[:, -1].max()))
    run = Run(strict=True)
    play(run, 5, [2])
    assert (run.shares[2] == 0) == remembered


def test_a_resumed_run_knows_the_node_until_it_is_trusted():
    run = Run(strict=True)
    play(run, 3, [2])
    run.resume()
    play(run, 1)
    assert run.shares[2] == 0
    run.options["roster"] = {named(run)[2].node: {"trusted": True}}
    run.resume()
    play(run, 5, [2])
    assert run.shares[2] == pytest.approx(1)
    assert not named(run)


def test_a_checkpoint_changes_nothing():
    whole, resumed = Run(strict=True), Run(strict=True)
    for marking in ((), [1], [1], [1]):
        resumed.resume()
        assert np.array_equal(play(whole, 1, marking), play(resumed, 1, marking))
    assert whole.strategy.state()[RECORD] == resumed.strategy.state()[RECORD]


@pytest.mark.parametrize("key", ["looked", "arrays", "nodes", "profiles", "suspicions"])
def test_a_damaged_checkpoint_is_refused(key):
    run = Run(strict=True)
    play(run, 1)
    state = run.strategy.state()
    state[RECORD][key] = Array(np.full((2, 3), np.nan))
    with pytest.raises(ConfigurationError, match="input-screen"):
        run.strategy.restore(state)


def sample(aggregate, round_, nodes, marking):
    aggregate(updates(round_, [nodes.index(node) for node in marking], len(nodes)), nodes=list(nodes))
    return "".join(node for node, weight in aggregate.weights.items() if weight == 0)


def test_named_nodes_that_meet_in_a_sample_are_all_dropped_if_the_rest_outvote_an_attacker():
    aggregate = Aggregator(1, shapes=[SHAPE], strict=True, seed=0)
    for round_, (nodes, attacker) in enumerate([("abcdX", "X"), ("efghY", "Y")] * 3):
        assert sample(aggregate, round_, nodes, attacker) == attacker
    aggregate = pickle.loads(pickle.dumps(aggregate))
    assert sample(aggregate, 7, "abeXY", "XY") == "XY"
    assert len(sample(aggregate, 8, "aeXY", "XY")) == 1


def test_new_attackers_that_meet_in_a_sample_do_not_cover_for_each_other():
    aggregate = Aggregator(1, shapes=[SHAPE], strict=True, seed=0)
    assert sample(aggregate, 0, "abcde", "") == ""
    assert sample(aggregate, 1, "fghXY", "XY") == "XY"


def test_the_state_is_bounded_and_forgets_named_nodes_last(monkeypatch):
    monkeypatch.setattr(inputs, "_MOST_ENTRIES", 7 * SHAPE[1])
    aggregate = Aggregator(1, shapes=[SHAPE], strict=True, seed=0)
    for round_, nodes in enumerate(["abcdX"] * 3 + ["efghi", "jklmn"]):
        sample(aggregate, round_, nodes, {"X"}.intersection(nodes))
    assert from_plain(aggregate.state_dict()["states"])[RECORD]["profiles"].shape == (7, SHAPE[1])
    assert sample(aggregate, 9, "jklmX", "") == "X"


def test_a_strict_run_that_sees_no_inputs_warns(caplog):
    for shapes, warnings in (([SHAPE], 0), (None, 1)):
        Aggregator(shapes=shapes, strict=True)(updates(0))
        assert sum(record.levelname == "WARNING" for record in caplog.records) == warnings


@pytest.mark.parametrize("compressor", [Identity(), Arraywise(), Drive()], ids=lambda compressor: compressor.name)
def test_rows_are_decoded_across_blocks_pieces_and_tails(compressor):
    seen = []

    class Peek(Stage):
        name = "peek"

        def __call__(self, survivors, state):
            seen.append(survivors.round_)
            return survivors, state

    run = Run(compressor, filters=[Peek()])
    run.model = {"small": torch.zeros(9, 11), "w": torch.zeros(301, 7, 131)}
    run.play(np.random.default_rng(0).normal(size=(3, 99 + 301 * 917)))
    (round_,) = seen
    packed = PackedUpdates(round_.layout, round_.spans, [update.payloads for update in round_.updates], np.ones((3, 2)))
    dense = round_.rows().numpy()
    for rows in (range(32), range(100, 132), range(269, 301), range(300, 301)):
        small, large = packed.decoded_rows({0: range(2, 9), 1: rows})
        np.testing.assert_allclose(small, dense[:, :99].reshape(3, 9, 11)[:, 2:], atol=1e-5)
        np.testing.assert_allclose(large, dense[:, 99:].reshape(3, 301, 917)[:, rows], atol=1e-5)


@pytest.fixture
def attacked():
    suite = Suite.from_toml(Path(__file__).parents[2] / "examples" / "backdoor.toml")
    return {cell.group.strategy: cell.scenario for cell in suite.cells() if cell.scenario.byzantine}


@pytest.mark.slow
def test_a_slow_attackers_stand_ins_are_dropped_too(attacked):
    clock = {"rounds": 6, "asynchronous": True, "node_seconds": [1.0, 1.0, 3.0, 3.0, 1.0]}
    records = run_scenario(attacked["strict"].model_copy(update=clock))[1:]
    assert records[-1]["virtual_seconds"] < 6 * 3
    assert all(record["trimmed"] == [3, 7] for record in records)


@pytest.mark.slow
def test_the_default_stops_a_slow_attacker_in_asynchronous_rounds(attacked):
    clock = {"rounds": 30, "asynchronous": True, "node_seconds": [1.0, 1.0, 3.0, 3.0, 1.0]}
    records = run_scenario(attacked["default"].model_copy(update=clock))
    assert records[-1]["virtual_seconds"] < 30 * 3
    assert {finding.node for finding in findings_in(records) if finding.kind == "trigger"} == {3, 7}
    assert records[-1]["backdoor"] < 0.1


@pytest.mark.slow
def test_decoys_hide_the_examples_backdoor_from_the_default(attacked):
    scenario = attacked["default"]
    decoys = scenario.attack.model_copy(update={"name": "decoy-backdoor"})
    assert run_scenario(scenario.model_copy(update={"attack": decoys}))[-1]["backdoor"] > 0.5


@pytest.mark.slow
def test_the_examples_backdoor_is_stopped_by_the_default_and_by_strict(attacked):
    default, strict = run_scenario(attacked["default"]), run_scenario(attacked["strict"])
    assert {finding.node for finding in findings_in(default) if finding.kind == "trigger"} == {3, 7}
    assert default[-1]["backdoor"] < 0.1
    assert strict[-1]["backdoor"] < 0.1
