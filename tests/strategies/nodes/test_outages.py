"""A failure is not an attack: a node that recovers counts again at once, and quarantine never weakens the defence."""

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.server.strategy import FedAvg as OldFedAvg

from flwr_robustcomp import Identity, NormThreshold, Policy, RobustCompressed, configured_mod, configured_strategy, to_arrays
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies import Reason, Rejection
from tests.support import old_apps
from tests.support.effort import effort
from tests.support.federation import Federation, descend, noise
from tests.support.rounds import MODEL, answer, updates

FAULTS = ("error", "nan", "nan-buffer", "garbage", "timeout", "disconnect")
FIRST = 1000  # the node id of partition 0


def outage(fault, down, rounds, *, nodes=5, fraction=1.0, **table):
    """Run a federation whose nodes ``down`` fail in ``rounds``, and for three more rounds."""

    def fit(model, node, round_):
        model = descend(model, node, round_)
        if node in down and round_ in rounds:
            if fault == "error":
                raise MemoryError("the GPU is full")
            if fault.startswith("nan"):
                model["w" if fault == "nan" else "running_mean"] *= np.nan
        return model

    def mod(message, context, call_next):
        reply = configured_mod(message, context, call_next)
        if fault == "garbage" and context.node_config["partition-id"] in down:
            if message.content["config"]["server-round"] in rounds:
                reply.content["arrays"] = ArrayRecord()
        return reply

    federation = Federation(fit, nodes=nodes, mod=mod, **table)
    grid, ids, push = federation.grid, federation.grid.get_node_ids(), federation.grid.push_messages

    def is_down(node):
        return node - FIRST in down and len(federation.strategy.reports) + 1 in rounds

    if fault == "disconnect":
        grid.get_node_ids = lambda: [node for node in ids if not is_down(node)]
    if fault == "timeout":
        grid.push_messages = lambda sent: ["lost" if is_down(m.metadata.dst_node_id) else next(iter(push([m]))) for m in sent]
    model = {"w": noise(0), "running_mean": np.ones(4, np.float32)}
    return federation, federation.run(model, rounds.stop + 2, fraction_train=fraction)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(effort(8, 120)))
def test_a_node_that_recovers_counts_in_the_next_round_that_samples_it(seed):
    rng, fault = np.random.default_rng(seed), FAULTS[seed % len(FAULTS)]
    fraction = rng.choice([1.0, 1.0, 0.5])
    nodes, start = int(rng.choice([5, 7]) / fraction), int(rng.integers(2, 5))
    rounds = range(start, start + rng.integers(3, Policy().patience))
    count = 2 if fault == "disconnect" else rng.choice([1, 3, nodes])  # sampling waits for nodes that are not connected
    table = [{}, {"compressor": "drive", "error_feedback": True}][rng.integers(2)]
    down = set(rng.choice(nodes, count, replace=False).tolist())
    federation, final = outage(fault, down, rounds, nodes=nodes, fraction=fraction, **table)
    for report in federation.strategy.reports[rounds.stop - 1 :]:
        assert len(report.survived) == nodes * fraction
        assert (report.skipped, report.weakened, report.rejected) == (None, None, ())
    assert all(np.isfinite(array).all() for array in final.values())


@pytest.mark.slow
@pytest.mark.parametrize("start", [2, 3])
@pytest.mark.parametrize("table", [{}, {"compressor": "drive", "error_feedback": True}], ids=["default", "feedback"])
def test_an_outage_of_all_nodes_costs_its_rounds_and_nothing_else(start, table):
    (failed, final), (healthy, wanted) = (
        outage("error", down, range(start, start + length), **table) for down, length in ((range(5), 5), ((), 0))
    )
    start_error = float(np.linalg.norm(noise(0) - noise(1)))
    assert np.linalg.norm(final["w"] - noise(1)) == pytest.approx(np.linalg.norm(wanted["w"] - noise(1)), abs=start_error / 50)
    assert failed.strategy.reports[-1].bytes_sent <= 1.1 * healthy.strategy.reports[-1].bytes_sent


@pytest.mark.slow
def test_errors_put_no_node_in_quarantine():
    federation, _ = outage("error", {0, 1}, range(2, 6), nodes=9, policy={"quarantine_after": 1})
    assert len(federation.strategy.reports[5].survived) == 9


def test_clients_of_the_old_api_count_again():
    class Client(NumPyClient):
        def fit(self, parameters, config):
            if 2 <= config["round"] <= 5:
                raise MemoryError("the GPU is full")
            return [array + 1 for array in parameters], 1, {}

    start = old_apps.parameters(old_apps.MODEL)
    options = {"fraction_evaluate": 0.0, "initial_parameters": start, "on_fit_config_fn": lambda round_: {"round": round_}}
    app = old_apps.client_app([configured_mod], lambda partition: Client())
    strategy = old_apps.run(app, lambda: configured_strategy(OldFedAvg(**options), {}), nodes=5, rounds=6)
    assert [len(report.kept) for report in strategy.reports] == [5, 0, 0, 0, 0, 5]


def test_a_checkpoint_keeps_no_node_out_once_quarantine_is_off():
    strategies = [RobustCompressed(compressor=Identity(), policy=Policy(quarantine_after=after)) for after in (1, None)]
    strategies[0].ledger.enter(1, [FIRST], [], [Rejection(FIRST, Reason.WIRE, "")])
    strategies[1].restore(strategies[0].state())
    assert [len(strategy.ledger.available(2, range(FIRST, FIRST + 9), 0)) for strategy in strategies] == [8, 9]


@pytest.mark.slow
def test_quarantine_never_lowers_the_trim():
    shrunk = 0
    for seed in range(effort(60, 600)):
        rng = np.random.default_rng(seed)
        nodes, fraction = int(rng.integers(10, 25)), rng.choice([1.0, 0.7])
        trim, kind = [0.2, 0.1, 1, 2][rng.integers(4)], [NormThreshold, RobustCompressed][rng.integers(2)]
        out = range(FIRST, FIRST + rng.integers(1, nodes))
        rounds = []
        for after in (None, 1):
            policy = Policy(quarantine_after=after, rejected_spend_trim=bool(seed % 2))
            strategy = kind(compressor=Identity(), trim=trim, policy=policy, fraction_train=fraction)
            strategy.ledger.enter(1, out, [], [Rejection(node, Reason.WIRE, "") for node in out])
            aggregate = strategy.aggregate
            strategy.aggregate = lambda round_, state, run=aggregate, seen=rounds: seen.append(round_) or run(round_, state)
            asked = list(strategy.configure_train(2, to_arrays(MODEL), ConfigRecord(), InProcessGrid(ClientApp(), nodes)))
            strategy.aggregate_train(2, [answer(m, x, Identity()) for m, x in zip(asked, updates(len(asked)), strict=True)])
            assert after is None or (strategy.reports[-1].skipped, strategy.reports[-1].weakened) == (None, None), seed
        assert rounds[1].to_trim(trim) >= rounds[0].to_trim(trim), seed
        shrunk += len(rounds[1]) < len(rounds[0])
    assert shrunk > 10
