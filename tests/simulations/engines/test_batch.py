from __future__ import annotations

import functools
import gc
import itertools
import weakref
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message
from flwr.clientapp import ClientApp

from flwr_robustcomp import wire
from flwr_robustcomp.clients.incoming import ARRAYS
from flwr_robustcomp.clients.node import CLIPPING_NORM
from flwr_robustcomp.clients.state.residual import RESIDUAL
from flwr_robustcomp.clients.state.vectors import RUN
from flwr_robustcomp.clients.trained import Trained
from flwr_robustcomp.compressors import COMPRESSORS
from flwr_robustcomp.simulations import InProcessGrid, Scenario, run_scenario
from flwr_robustcomp.simulations.app import client_app
from flwr_robustcomp.simulations.engines import batch
from flwr_robustcomp.simulations.engines.batch import train_batch
from flwr_robustcomp.simulations.engines.grid import NodeShard
from flwr_robustcomp.simulations.problems import LeastSquares
from flwr_robustcomp.wire.downlink.records import HELD, RESEND
from tests.simulations.kit import DIGITS, SMALL, normless, snapshot, training_messages
from tests.support.batched_rounds import WIDE, Counted, play_packed
from tests.support.effort import in_turn
from tests.support.parts.attacks import READY
from tests.support.parts.compressors import COMPONENTS

ROUNDS = 3

KEEP_STATE = {"poisoned-fl", "stale-model"}
NEED_THE_NODE = {
    "gradient-ascent",
    "hidden-ascent",
    "overshoot",
    "faint-backdoor",
    "shaped-backdoor",
    "decoy-backdoor",
    "distributed-backdoor",
    "model-replacement",
    "neurotoxin",
    "learning-rate",
    *KEEP_STATE,
}
"""Attacks that call the node's training themselves or keep state, so that no batch can stand in for them."""


def _play(scenario: Scenario, batched: bool, rounds: int = ROUNDS) -> tuple[list[Any], list[Any], list[bool]]:
    """Return what the nodes reply in each round, what they keep, and which rounds were answered in one batch."""
    app = Counted(batched)
    with InProcessGrid(app, scenario.nodes, run_config=scenario.to_run_config()) as grid:
        replies = [
            snapshot(grid.send_and_receive(training_messages(scenario, grid, round_))) for round_ in range(1, rounds + 1)
        ]
        kept = [
            [(key, [bytes(a.data) for a in record.values()]) for key, record in context.state.array_records.items()]
            for context in grid._shard._contexts.values()
            if all(isinstance(record, ArrayRecord) for key, record in context.state.items() if key != RUN)
        ]
    return replies, kept, app.calls


def _assert_same(scenario: Scenario) -> list[Any]:
    one_by_one, kept, calls = _play(scenario, batched=False)
    assert not any(calls)
    batched, kept_in_batch, calls = _play(scenario, batched=True)
    assert calls == [scenario.attack.name not in NEED_THE_NODE] * ROUNDS
    assert batched == one_by_one
    assert kept_in_batch == kept
    assert len(kept) == scenario.nodes
    assert all(state == [] for state in kept) != (scenario.error_feedback or scenario.attack.name in KEEP_STATE)
    assert not any("error" in reply for replies in batched for reply in replies)
    return batched


PACKED = [
    pytest.param(name, granularity, base, id=f"{name}-{granularity}-{base['problem']['name']}")
    for name in COMPONENTS
    for granularity, base in [("model", SMALL), ("array", DIGITS)]
    if (granularity, base) == ("array", DIGITS) or not COMPRESSORS[name].wants_matrices
]


@pytest.mark.slow
@pytest.mark.parametrize("feedback", [False, True], ids=["plain", "feedback"])
@pytest.mark.parametrize(("compressor", "granularity", "base"), PACKED)
def test_every_compressor(compressor: str, granularity: str, feedback: bool, base: dict[str, Any]) -> None:
    packing = {"compressor": COMPONENTS[compressor], "granularity": granularity, "error_feedback": feedback}
    _assert_same(Scenario.parse({"attack": "gaussian-noise", **base, **packing, "strategy": normless(base)}))


@functools.cache
def _without_attack(feedback: bool) -> list[Any]:
    return _assert_same(
        Scenario.parse({**DIGITS, "compressor": COMPONENTS["qsgd"], "error_feedback": feedback, "byzantine": 0})
    )


@pytest.mark.slow
@pytest.mark.parametrize(("attack", "feedback"), in_turn(READY, [False, True]))
def test_every_attack(attack: str, feedback: bool) -> None:
    base = {**DIGITS, "compressor": COMPONENTS["qsgd"], "error_feedback": feedback}
    attacked = _assert_same(Scenario.parse({**base, "attack": attack}))
    clean = _without_attack(feedback)
    # In the first round, before residuals mix, exactly the Byzantine nodes differ. A model is stale only from the second.
    first = int(attack == "stale-model")
    assert sum(a != c for a, c in zip(attacked[first], clean[first], strict=True)) == 2


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, 2, float("inf")])
def test_reported_norms(order: float) -> None:
    scenario = Scenario.parse(
        {**DIGITS, "compressor": "sign", "error_feedback": True, "strategy": normless(DIGITS, order), "granularity": "array"}
    )
    for replies in _assert_same(scenario):
        for reply in replies:
            assert dict((key, record) for key, _, record in reply[-1])[wire.NORM_RECORD][0][0] == wire.norm_key(order)


@pytest.mark.slow
@pytest.mark.parametrize("attack", ["sign-flip", "flipped-labels", "inner-product"])
def test_private_replies(attack: str) -> None:
    private = {"name": "local", "epsilon": 8.0, "clipping_norm": 0.5, "replies": 2}
    scenario = Scenario.parse({**DIGITS, "compressor": "drive", "privacy": private, "client_momentum": 0.5, "attack": attack})
    replies, _, calls = _play(scenario, batched=True)
    assert calls == [True, True, False]  # the last is one too many, and each node says so itself
    assert replies == _play(scenario, batched=False)[0]
    assert all("budget is spent" in reply[6] for reply in replies[-1])


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"compressor": {"name": "arraywise", "bits": "auto"}, "attack": "little-is-enough"},
        {"error_feedback": True, "attack": {"name": "scaling", "factor": 0.0}},
        {"granularity": "array", "attack": "flipped-labels"},
    ],
    ids=["two bits", "auto", "nodes that move nothing", "by array"],
)
def test_the_default_gets_the_same_replies_from_a_batch_as_from_each_node(changes, monkeypatch):
    problem = {"name": "classification", "hidden": 300, "training": "minibatch", "eval_examples": 8}  # enough to be quantised
    defended = {"name": "robust-compressed", "trim": 2, "step_size": 0.1}
    fields = {"problem": problem, "compressor": "arraywise", "downlink": "auto", "strategy": defended, "rounds": 4}
    scenario = Scenario.parse(SMALL | fields | changes)
    handle_all, replies, batches = NodeShard.handle_all, [], []

    def noted(shard, messages):
        answers = handle_all(shard, messages)
        replies.extend(dict((key, rest) for key, *rest in reply[-1]) for reply in snapshot(answers))
        return answers

    monkeypatch.setattr(NodeShard, "handle_all", noted)
    monkeypatch.setattr(client_app, "batch", lambda *nodes: batches.append(train_batch(*nodes)) or batches[-1])
    batched = run_scenario(scenario), replies.copy()
    assert len(batches) == 4 and all(batches)
    replies.clear()
    monkeypatch.setattr(client_app, "batch", lambda *nodes: None)
    assert (run_scenario(scenario), replies) == batched


def test_messages_of_one_shard_may_come_in_any_order() -> None:
    scenario = Scenario.parse({**SMALL, "error_feedback": True})
    with InProcessGrid(client_app, 10, run_config=scenario.to_run_config()) as grid:
        messages = training_messages(scenario, grid)
        backwards = snapshot(grid.send_and_receive(messages[::-1]))
    with InProcessGrid(client_app, 10, run_config=scenario.to_run_config()) as grid:
        some = [*grid.send_and_receive(messages[:3]), *grid.send_and_receive(messages[3:])]
    assert snapshot(some) == backwards


@pytest.mark.parametrize("attack", ["gaussian-noise", "sign-flip", "scaling"])
def test_an_adversary_behind_the_compressor_is_asked_one_by_one(attack: str) -> None:
    scenario = Scenario.parse({**SMALL, "adversary": "arbitrary", "attack": attack})
    replies, _, calls = _play(scenario, batched=True)
    assert calls == [False] * ROUNDS
    assert replies == _play(scenario, batched=False)[0]


@pytest.mark.parametrize(("record", "fields"), [(wire.ROUND_RECORD, {wire.offer.BRANCH: "a"}), ("dp", {CLIPPING_NORM: 0.1})])
def test_a_rollback_and_a_clipping_norm_are_left_to_the_mod(record, fields):
    scenario, app = Scenario.parse({**SMALL, "compressor": "arraywise"}), Counted(batched=True)
    with InProcessGrid(app, 10, run_config=scenario.to_run_config()) as grid:
        messages = training_messages(scenario, grid)
        messages[0].content[record] = ConfigRecord(fields)
        assert not any(reply.has_error() for reply in grid.send_and_receive(messages))
    assert app.calls == [False]


def test_a_node_frees_what_it_has_trained_without_a_collection_of_cycles(monkeypatch):
    taken, references = Trained.taken, []

    def noted(*arguments, **options):
        references.append(weakref.ref(trained := taken(*arguments, **options)))
        return trained

    monkeypatch.setattr(Trained, "taken", noted)
    monkeypatch.setattr(client_app, "batch", lambda *nodes: None)
    gc.disable()
    try:
        run_scenario(Scenario.parse({**SMALL, "compressor": "arraywise", "rounds": 1}))
        assert [reference() is None for reference in references] == [True] * 10
    finally:
        gc.enable()


def test_evaluation_is_not_batched() -> None:
    scenario = Scenario.parse(SMALL)
    app = Counted(batched=True)
    with InProcessGrid(app, 10, run_config=scenario.to_run_config()) as grid:
        content = training_messages(scenario, grid)[0].content
        replies = list(grid.send_and_receive([grid.create_message(content, "evaluate", n, "1") for n in grid.get_node_ids()]))
    assert app.calls == [False]
    assert all(reply.has_error() for reply in replies)  # the app has no evaluation


@pytest.mark.parametrize("poison", [float("nan"), float("inf")])
@pytest.mark.parametrize("feedback", [False, True], ids=["plain", "feedback"])
def test_an_update_that_is_not_finite_costs_that_node_only(
    monkeypatch: pytest.MonkeyPatch, poison: float, feedback: bool
) -> None:
    original = LeastSquares.gradient

    def gradient(self: LeastSquares, partition: int, *rest: Any) -> dict[str, torch.Tensor]:
        found = original(self, partition, *rest)
        if partition == 4:
            found["w"][0] = poison
        return found

    scenario = Scenario.parse({**SMALL, "error_feedback": feedback})
    clean = _play(scenario, batched=True)
    monkeypatch.setattr(LeastSquares, "gradient", gradient)
    replies, _, calls = _play(scenario, batched=True)
    assert calls == [False] * ROUNDS
    for found, expected in zip(replies, clean[0], strict=True):
        assert found[4][4] == "error"
        assert "finite" in found[4][6]
        assert found[:4] + found[5:] == expected[:4] + expected[5:]  # the others, residuals included, as if nothing had been


def test_a_batch_that_fails_late_counts_no_update_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    scenario = Scenario.parse({**SMALL, "error_feedback": True, "compressor": COMPONENTS["top-k"]})
    clean = _play(scenario, batched=True)
    original, calls = batch.content_of, itertools.count(1)

    def fails_now_and_then(*args: Any, **options: Any) -> Any:
        if next(calls) % 7 == 0:
            raise MemoryError
        return original(*args, **options)

    monkeypatch.setattr(batch, "content_of", fails_now_and_then)
    replies, kept, batched = _play(scenario, batched=True)
    assert batched == []  # none came to its end
    assert (replies, kept) == clean[:2]


def test_a_batch_that_raises_is_asked_one_by_one() -> None:
    def broken(messages: Sequence[Message], contexts: Sequence[Context]) -> list[Message] | None:
        raise RuntimeError("not today")

    scenario = Scenario.parse(SMALL)
    app = Counted(batched=True)
    app.batch = broken
    with InProcessGrid(app, 10, run_config=scenario.to_run_config()) as grid:
        replies = snapshot(grid.send_and_receive(training_messages(scenario, grid)))
    assert replies == _play(scenario, batched=True)[0][0]


def test_messages_that_share_a_content_are_a_batch() -> None:
    scenario = Scenario.parse(SMALL)
    app = Counted(batched=True)
    with InProcessGrid(app, 10, run_config=scenario.to_run_config()) as grid:
        messages = list(itertools.chain(training_messages(scenario, grid, 1)[:5], training_messages(scenario, grid, 1)[5:]))
        replies = snapshot(grid.send_and_receive(messages))
    assert app.calls == [True, True]
    assert replies == _play(scenario, batched=True)[0][0]


@pytest.mark.slow
def test_a_packed_model() -> None:
    scenario = Scenario.parse({**WIDE, "downlink": "replica", "error_feedback": True, "strategy": normless(WIDE)})
    one_by_one, batched = (play_packed(scenario, batched) for batched in (False, True))
    assert batched.replies == one_by_one.replies and batched.states == one_by_one.states
    assert not any(one_by_one.calls)
    assert batched.calls == [True] * 5  # in round 3 nodes are at two versions
    assert all(HELD in [key for key, *_ in reply[-1]] for replies in batched.replies for reply in replies)
    # Memory of one: who holds the same version holds the very same Arrays.
    kept = [state.array_records.get(ARRAYS) for state in batched.contexts]
    assert kept[0] is not None and all(record is kept[0] for record in kept)


def test_a_node_that_cannot_read_the_model_is_asked_by_itself() -> None:
    scenario = Scenario.parse({**WIDE, "downlink": "replica"})
    played = play_packed(scenario, batched=True, robbed={3})
    assert played.calls[:2] == [True, False] and all(played.calls[2:])  # what is sent again is a batch of its own
    assert [key for key, *_ in played.replies[1][3][-1]] == [RESEND]
    assert all(HELD in [key for key, *_ in reply[-1]] for i, reply in enumerate(played.replies[1]) if i != 3)
    assert played.replies == play_packed(scenario, batched=False, robbed={3}).replies


def test_a_batch_app_is_a_client_app() -> None:
    assert isinstance(client_app, ClientApp)
    assert client_app.batch is train_batch
    assert RESIDUAL.record == "robustcomp.residual"
