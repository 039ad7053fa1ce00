"""Estimates that node and server both keep: the same bits whatever gets lost, and what they are good for."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from flwr_robustcomp import CompressionMod, ConfigurationError, Downlink, Drive, L1Sign, RandomK, Sign, TopK, to_arrays
from flwr_robustcomp.clients import ClientMomentum
from flwr_robustcomp.clients.research.ef21 import KeptEstimate
from flwr_robustcomp.compressors import Compressor, RotatedQuantizer
from flwr_robustcomp.compressors.packing.packing import parts_of
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.engines.clocked_grid import ClockedGrid
from flwr_robustcomp.simulations.runs.run import run_scenario
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import check_components
from flwr_robustcomp.strategies import Arrivals, ByzEF21
from flwr_robustcomp.wire.ef21 import ESTIMATE, Estimate, halved
from tests.support.apps import Model, app, gaussian_model
from tests.support.effort import effort, in_turn
from tests.support.rounds import MODEL, SAMPLING, answer, answers, ask, moved, updates

NODES = 3


class Party:
    """A server and nodes whose updates are drawn anew each round; replies get lost, and each side can go back in time."""

    def __init__(self, compressor: Compressor, *, model: Model = MODEL, drawn: bool = True, **options: Any) -> None:
        self.model = model
        self.rng = np.random.default_rng(0)
        self.x = self.draw()
        self.drawn = drawn
        self.grid = InProcessGrid(app(self.train, [CompressionMod(compressor, reply="update", seed=0)]), NODES)
        self.strategy = ByzEF21(compressor=compressor, filters="", length_screen=None, **SAMPLING, **options)
        self.round = 0
        self.servers, self.nodes = [self.strategy.state()], [self.grid.node_states()]

    def draw(self) -> Model:
        return {name: torch.from_numpy(self.rng.standard_normal(w.shape)).to(w.dtype) for name, w in self.model.items()}

    def train(self, model: Model) -> Model:
        return self.draw() if self.drawn else self.x

    def play(self, lost: set[int]) -> dict[int, Message]:
        """Play a round without the replies of some nodes; return the others."""
        self.round += 1
        asked = list(self.strategy.configure_train(self.round, to_arrays(self.model), ConfigRecord(), self.grid))
        replies = {r.metadata.src_node_id: r for r in self.grid.send_and_receive(asked)}
        came = {node: r for node, r in replies.items() if self.grid.partition_of[node] not in lost}
        self.strategy.aggregate_train(self.round, list(came.values()))
        self.servers.append(self.strategy.state())
        self.nodes.append({node: RecordDict(dict(state)) for node, state in self.grid.node_states().items()})
        return came

    def agree(self, node: int) -> bool:
        """Whether a node can make the very vector that the server has of it."""
        held = self.strategy.estimate_of(node)
        message = Message(RecordDict({ESTIMATE: Estimate.of(None if held is None else [held]).record()}), node, "train")
        packing = self.strategy.packing
        layout = packing.layout(self.model)
        parts = parts_of(packing.spans(layout, 1), layout.compressed)
        own = KeptEstimate.agreed(message, packing, self.grid.node_states()[node], layout, parts)
        assert own is not None
        if own.parts is None or held is None:
            return held is None
        return torch.equal(torch.cat(list(own.parts)), held.to(layout.working_dtype))


EVENTS = st.lists(
    st.one_of(
        st.sets(st.integers(0, NODES - 1), max_size=NODES),  # a round without these replies
        st.tuples(st.just("server"), st.integers(0, 3)),  # it goes on from so many checkpoints ago
        st.tuples(st.integers(0, NODES - 1), st.integers(0, 3)),  # a node with a backup of its state
    ),
    max_size=8,
)


LOSSY = [L1Sign(), Drive(), TopK(k=3), RandomK(k=3, shared=True), RandomK(k=3, unbiased=True)]


@pytest.mark.slow
@pytest.mark.parametrize(("precision", "compressor"), in_turn(["full", "half"], LOSSY), ids=str)
@settings(max_examples=effort(15, 25))
@given(events=EVENTS)
def test_whatever_gets_lost_both_sides_have_the_same_bits_or_begin_anew(
    compressor: Compressor, precision: str, events: list[Any]
) -> None:
    party = Party(compressor, precision=precision)
    ids = {partition: node for node, partition in party.grid.partition_of.items()}
    for event in events:
        if isinstance(event, set):
            agreed = {node for node in ids.values() if party.agree(node)}
            came = party.play(event)
            # Who replied is of one mind with the server, and nobody who was is so no longer.
            assert all(party.agree(node) for node in agreed | came.keys())
            continue
        who, back = event
        if who == "server":
            party.strategy.restore(party.servers[-1 - min(back, len(party.servers) - 1)])
        else:
            old = party.nodes[-1 - min(back, len(party.nodes) - 1)].get(ids[who], RecordDict())
            party.grid.restore_node_states({**party.grid.node_states(), ids[who]: old})


@pytest.mark.parametrize("precision", ["full", "half"])
def test_a_lost_reply_costs_nobody_the_estimate(precision: str) -> None:
    party = Party(L1Sign(), precision=precision)
    party.play(set())
    party.play({0})
    named = [Estimate.told_by(reply) for reply in party.play(set()).values()]
    assert all(one is not None and one.digest and not one.anew for one in named)


@pytest.mark.slow
@pytest.mark.parametrize("arrivals", [Arrivals(deadline=60.0, late="next"), Arrivals(asynchronous=True)])
def test_a_node_that_is_always_late_keeps_its_estimate(arrivals: Arrivals) -> None:
    party, stood_in = Party(L1Sign()), []
    strategy = ByzEF21(compressor=L1Sign(), filters="", length_screen=None, arrivals=arrivals, **SAMPLING)

    def note(round_: int, arrays: ArrayRecord) -> None:
        if round_ and strategy.reports[-1].stand_ins:
            stood_in.append(Estimate.of([strategy.estimate_of(1000)]))

    grid = ClockedGrid(party.grid, lambda partition, size: 10.0 if partition else 61.0)
    strategy.start(grid, to_arrays(MODEL), 24, evaluate_fn=note)
    assert 2 < len(set(stood_in)) < len(stood_in)  # a difference counts once, and only on the estimate that it was taken from


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64], ids=str)
def test_so_it_is_in_every_dtype_and_with_a_packed_model(dtype: torch.dtype) -> None:
    model = {**gaussian_model(0, dtype), "running_mean": torch.zeros(3, dtype=dtype)}
    party = Party(Drive(), model=model, downlink=Downlink())
    for lost in (set[int](), {0}, set[int]()):
        came = party.play(lost)
        assert all(map(party.agree, party.grid.get_node_ids()))
    assert all(bool(named.digest) and not named.anew for reply in came.values() if (named := Estimate.told_by(reply)))


@pytest.mark.slow
def test_what_settles_is_known_in_the_end() -> None:
    party = Party(L1Sign(), drawn=False)
    for _ in range(60):
        party.play(set())
    layout = party.strategy.packing.layout(MODEL)
    for node in party.grid.get_node_ids():
        estimate = party.strategy.estimate_of(node)
        assert estimate is not None and (estimate - layout.flatten(party.x)).abs().max() < 1e-2


@pytest.mark.slow
def test_in_half_precision_errors_do_not_add_up() -> None:
    party = Party(TopK(ratio=0.3), drawn=False, precision="half")
    for _ in range(30):
        party.play(set())
    x = party.strategy.packing.layout(MODEL).flatten(party.x)
    for node in party.grid.get_node_ids():
        estimate = party.strategy.estimate_of(node)
        assert estimate is not None and estimate.dtype == torch.bfloat16
        assert bool(((estimate - x).abs() <= x.abs() / 256).all())


def test_a_client_that_knows_no_half_precision_sends_whole_updates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flwr_robustcomp.clients.research.ef21.halved", lambda vector: vector)
    party = Party(L1Sign(), drawn=False, precision="half")
    sent = halved(L1Sign().decompress(L1Sign().compress(party.strategy.packing.layout(MODEL).flatten(party.x))))
    for round_ in range(3):
        told = [Estimate.told_by(reply) for reply in party.play(set()).values()]
        assert all(one is not None and one.anew == (round_ > 0) for one in told)
        estimates = [party.strategy.estimate_of(node) for node in party.grid.get_node_ids()]
        assert all(one is not None and torch.equal(one, sent) for one in estimates)


@given(st.lists(st.floats(width=32, allow_nan=False, allow_infinity=False), min_size=1))
def test_half_precision_is_the_nearest_number(values: list[float]) -> None:
    x, largest = torch.tensor(values), torch.finfo(torch.bfloat16).max
    assert torch.equal(halved(x), x.clamp(-largest, largest).to(torch.bfloat16))
    assert torch.equal(halved(x.double()), halved(x))


@pytest.mark.slow
def test_with_an_unbiased_compressor_it_is_dasha() -> None:
    party = Party(RandomK(k=3, unbiased=True), drawn=False)
    layout = party.strategy.packing.layout(MODEL)
    node = next(node for node, partition in party.grid.partition_of.items() if partition == 0)
    a, g, h = 1 / (2 * (layout.dim / 3 - 1) + 1), torch.zeros(layout.dim), None
    for round_ in range(20):
        party.x = party.draw()
        party.play({0} if round_ == 9 else set())  # one reply is lost
        x, now = layout.flatten(party.x), party.strategy.estimate_of(node)
        assert now is not None
        if round_ != 9:
            difference = a * x if h is None else x - h - a * (g - h)
            kept = now != g
            assert int(kept.sum()) == 3
            assert torch.allclose((now - g)[kept], layout.dim / 3 * difference[kept], atol=1e-4)
        g, h = now, x


@pytest.mark.slow
def test_what_settles_is_known_in_the_end_under_an_unbiased_compressor_too() -> None:
    party = Party(RandomK(ratio=0.3, unbiased=True), drawn=False)
    for _ in range(150):
        party.play(set())
    x = party.strategy.packing.layout(MODEL).flatten(party.x)
    for node in party.grid.get_node_ids():
        estimate = party.strategy.estimate_of(node)
        assert estimate is not None and (estimate - x).abs().max() < 1e-2


def test_clients_that_know_nothing_of_it_send_whole_updates() -> None:
    xs = updates(4)
    strategy = ByzEF21(compressor=L1Sign(), filters="", length_screen=None, **SAMPLING)
    sent = torch.stack([L1Sign().decompress(L1Sign().compress(x)) for x in xs]).mean(dim=0)
    for _ in range(2):
        assert torch.allclose(moved(strategy, answers(strategy, xs, L1Sign())), sent, atol=1e-6)


def test_who_names_another_estimate_spoils_its_own_alone() -> None:
    honest, cheated = Party(L1Sign(), drawn=False), Party(L1Sign(), drawn=False)
    for party in (honest, cheated):
        party.play(set())
    liar = next(iter(cheated.grid.get_node_ids()))
    screen = cheated.strategy.receiver.screen

    def lying(replies: Any, arrivals: Any = None) -> Any:
        found = list(replies)
        for reply in found:
            if reply.metadata.src_node_id == liar:
                reply.content[ESTIMATE] = ConfigRecord({"digest": "00ff" * 4})
        return screen(found, arrivals)

    cheated.strategy.receiver.screen = lying  # type: ignore[method-assign]
    for party in (honest, cheated):
        party.play(set())
    for node in honest.grid.get_node_ids():
        pair = [party.strategy.estimate_of(node) for party in (honest, cheated)]
        assert pair[0] is not None and pair[1] is not None
        assert torch.equal(*pair) == (node != liar)  # type: ignore[arg-type]


def test_a_difference_from_an_estimate_that_is_gone_changes_nothing() -> None:
    xs = updates(4)
    strategy = ByzEF21(compressor=L1Sign(), filters="", length_screen=None, **SAMPLING)
    strategy.aggregate_train(1, answers(strategy, xs, L1Sign()))
    before = {update.metadata.dst_node_id: strategy.estimate_of(update.metadata.dst_node_id) for update in ask(strategy, 4)}
    late = answers(strategy, [-x for x in xs], L1Sign())
    for reply in late:
        reply.content[ESTIMATE] = Estimate(digest="00ff" * 4).record()
    strategy.aggregate_train(2, late)
    for node, held in before.items():
        now = strategy.estimate_of(node)
        assert held is not None and now is not None and torch.equal(now, held)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=str)
def test_who_makes_its_estimate_overflow_holds_up_nobody(dtype: torch.dtype) -> None:
    model = gaussian_model(0, dtype)
    xs = [x.to(dtype) for x in updates(8)]
    xs[0] = torch.full_like(xs[0], torch.finfo(dtype).max / 2)
    strategy = ByzEF21(compressor=TopK(ratio=0.5), **SAMPLING)
    for round_ in range(1, 6):
        replies = []
        for message, x in zip(ask(strategy, len(xs), model, round_), xs, strict=True):
            replies.append(answer(message, x, strategy.packing, model=model))
            replies[-1].content[ESTIMATE] = message.content[ESTIMATE]  # so that the server adds this reply to the others
        arrays, _ = strategy.aggregate_train(round_, replies)
        assert arrays is not None
        assert len(strategy.reports[-1].trimmed) <= 2


def test_compressors_under_which_differences_grow_are_refused() -> None:
    with pytest.raises(ConfigurationError, match="one with a delta, as top-k and drive have, or an unbiased one"):
        ByzEF21(compressor=Sign())


def test_so_are_those_that_unpack_to_other_bits_elsewhere() -> None:
    with pytest.raises(ConfigurationError, match="the same bits on every machine"):
        ByzEF21(compressor=RotatedQuantizer())


def test_nodes_that_are_absent_longest_are_forgotten_first() -> None:
    party = Party(L1Sign(), most_absent=1)
    first, second, third = (node for node in party.grid.get_node_ids())
    partition = party.grid.partition_of
    party.play(set())
    party.play({partition[first]})
    party.play({partition[first], partition[second]})
    held = [party.strategy.estimate_of(node) is not None for node in (first, second, third)]
    assert held == [False, True, True]


# -- in scenarios ---------------------------------------------------------------------------------------------------------


def _scenario(**changes: Any) -> Scenario:
    fields: dict[str, Any] = {
        "nodes": 8,
        "byzantine": 2,
        "attack": {"name": "sign-flip"},
        "rounds": 15,
        "compressor": {"name": "top-k", "ratio": 0.2},
        "strategy": {"name": "byz-ef21", "trim": 2, "step_size": 0.3},
        "problem": {"name": "ill-conditioned", "condition": 4.0, "dimension": 20},
    }
    return Scenario.parse({**fields, **changes})


@pytest.mark.slow
def test_what_compression_drops_is_not_lost() -> None:
    estimates = run_scenario(_scenario())
    updates = run_scenario(_scenario(strategy={"name": "robust-compressed", "trim": 2, "step_size": 0.3}))
    assert estimates[-1]["gradient_norm"] < 0.4 * updates[-1]["gradient_norm"]


@pytest.mark.slow
def test_a_rule_by_coordinates_sees_estimates_and_not_the_sparse_differences() -> None:
    outvoted, mean = (
        run_scenario(_scenario(strategy={"name": "byz-ef21", "trim": 2, "step_size": 0.3, "filters": "", "rule": rule}))
        for rule in ("trimmed-mean", "mean")
    )
    assert outvoted[-1]["gradient_norm"] < 0.5 * mean[-1]["gradient_norm"]


def test_double_momentum_without_a_momentum_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="double_momentum must be false without client_momentum"):
        check_components(Scenario.parse({"nodes": 8, "double_momentum": True}))


def test_double_momentum_is_the_momentum_of_the_momentum() -> None:
    beta, mod = 0.5, ClientMomentum(0.5, double=True)
    rng, state = np.random.default_rng(0), RecordDict()
    one: Tensor | None = None
    two: Tensor | None = None
    for _ in range(4):
        x = torch.from_numpy(rng.standard_normal(5))
        one = x if one is None else beta * one + (1 - beta) * x
        two = one if two is None else beta * two + (1 - beta) * one
        rows = x[None].clone()
        (kept,) = mod.mix(rows, [state])
        state["robustcomp.momentum"] = kept
        assert isinstance(kept, ArrayRecord)
        assert torch.allclose(rows[0], two)


@pytest.mark.slow
def test_colluders_know_the_estimates() -> None:
    """Where liars send what honest nodes send, their estimates are an honest node's, not their own last difference."""
    last = run_scenario(_scenario(attack="mimic"))[-1]
    low, _, high = last["norms"]["honest"]
    assert 0.5 * low < last["norms"]["byzantine"][1] < 2 * high
