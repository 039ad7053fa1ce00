"""Contract checks for strategies, on simulated rounds."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import torch
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from hypothesis import strategies as st
from torch import Tensor

from flwr_robustcomp.clients import CompressionMod
from flwr_robustcomp.defence.sums import as_dense
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies import CompressedStrategy, Outcome, Round
from flwr_robustcomp.testing.promise import Promise, gaussian, hold, hold_all, promise, rng
from flwr_robustcomp.wire import to_arrays
from flwr_robustcomp.wire.flower import LOG

_D = 60
_FAR = 100.0
"""The attack check fails if a strategy's model step is more than this many times as long as the longest honest update."""

Played = tuple[Round, dict[str, Tensor]]
"""The arguments of one call to a strategy's `aggregate`: the round, and the state from the previous round."""


def _client(strategy: CompressedStrategy, seed: int, attackers: int, factor: float) -> ClientApp:
    """Return a test app whose updates are a shared vector plus noise. The first ``attackers`` nodes scale by ``-factor``."""
    app = ClientApp(
        mods=[CompressionMod(strategy.packing, error_feedback=False, reply="update", report_norm=strategy.receiver.norm_order)]
    )

    @app.train()
    def train(message: Message, context: Context) -> Message:
        partition = int(context.node_config["partition-id"])
        x = gaussian(_D, seed=seed) + gaussian(_D, seed=seed + 1 + partition)
        arrays = to_arrays({"w": -factor * x if partition < attackers else x})
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 8})}), reply_to=message)

    @app.evaluate()
    def evaluate(message: Message, context: Context) -> Message:
        return Message(RecordDict({"metrics": MetricRecord({"num-examples": 8})}), reply_to=message)

    return app


def _nodes(strategy: CompressedStrategy) -> int:
    """Return the smallest node count of at least 12 that the strategy accepts."""
    for nodes in range(12, 400):
        try:
            strategy.check_nodes(nodes)
        except ConfigurationError:
            continue
        return nodes
    raise AssertionError("check_nodes refuses every number of nodes up to 400")


@contextmanager
def quiet() -> Iterator[None]:
    """Silence Flower's log within the block."""
    level = LOG.level
    LOG.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        LOG.setLevel(level)


def _play(strategy: CompressedStrategy, seed: int, attackers: int = 0, factor: float = 1.0) -> list[Played]:
    """Simulate two rounds in this process, and return the arguments that the strategy's `aggregate` received in each.

    The first ``attackers`` nodes multiply their update by ``-factor``.
    """
    played: list[Played] = []
    original, strategy.carried = strategy.aggregate, {}  # the previous run's state belongs to other nodes

    def aggregate(round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        played.append((round_, {name: vector.clone() for name, vector in state.items()}))
        return original(round_, state)

    app = _client(strategy, seed, attackers, factor)
    with quiet(), patch.object(strategy, "aggregate", aggregate), InProcessGrid(app, _nodes(strategy)) as grid:
        strategy.start(grid, to_arrays({"w": torch.zeros(_D, device="cpu")}), num_rounds=2)
    return played


def _decide(strategy: CompressedStrategy, played: Played) -> tuple[Tensor, Outcome]:
    """Replay a recorded round through the strategy's `aggregate`; return the resulting model step and the whole `Outcome`."""
    round_, state = played
    with quiet():
        outcome = strategy.aggregate(round_, {name: vector.clone() for name, vector in state.items()})
    step = as_dense(outcome.step)
    return outcome.step_size * step.double(), outcome


_seeds = st.integers(0, 1000)


@promise("a round of honest updates moves the model", seed=_seeds)
def _moves(strategy: CompressedStrategy, seed: int) -> None:
    _play(strategy, seed)
    for report in strategy.reports[-2:]:
        hold(report.skipped is None, f"round {report.round_} left it as it was: {report.skipped}")


@promise("the outcome follows from the round and the state alone, so that a checkpoint has all that matters", seed=_seeds)
def _state(strategy: CompressedStrategy, seed: int) -> None:
    for played in _play(strategy, seed):
        (first, _), (second, _) = _decide(strategy, played), _decide(strategy, played)
        off = float((first - second).abs().max())
        hold(off <= 1e-9, f"asked twice about round {played[0].number}, it steps otherwise, by up to {off:.3g}")


@promise("the order of the nodes does not matter", seed=_seeds)
def _order(strategy: CompressedStrategy, seed: int) -> None:
    round_, before = _play(strategy, seed)[0]
    shuffled = rng(seed).permutation(len(round_)).tolist()
    ids = round_.nodes
    updates = [replace(round_.updates[place], node_id=node) for place, node in zip(shuffled, ids, strict=True)]
    (first, outcome), (second, shuffled_outcome) = (
        _decide(strategy, (changed, before)) for changed in (round_, replace(round_, updates=updates, known_norms={}))
    )
    off = float((first - second).abs().max()) / max(float(first.abs().max()), 1e-12)
    hold(off <= 1e-4, f"the step changes by {off:.3g} of its size")
    weights = np.asarray(outcome.weights)[shuffled]
    hold(np.allclose(weights, shuffled_outcome.weights, atol=1e-4), "updates have other weights where other nodes send them")


@promise(
    "as many Byzantine clients as trim says do not move the model far",
    lambda strategy: strategy.trim > 0,
    seed=_seeds,
    exponent=st.integers(0, 12),
)
def _liars(strategy: CompressedStrategy, seed: int, exponent: int) -> None:
    count = trim_of(strategy.trim, _nodes(strategy))
    played = _play(strategy, seed, count, 10.0**exponent)[0]
    step, _ = _decide(strategy, played)
    honest = float(played[0].rows(torch.float64)[count:].norm(dim=1).max())
    length = float(step.norm())
    hold(
        math.isfinite(length) and length <= _FAR * honest,
        f"the step is {length / honest:.3g} times as long as the longest honest update",
    )


STRATEGY_PROMISES: tuple[Promise[CompressedStrategy], ...] = (_moves, _state, _order, _liars)
"""The contract checks that every built-in strategy must pass; the handling of malformed replies is tested separately."""


def check_strategy(strategy: CompressedStrategy, *, besides: Collection[str] = (), examples: int = 5) -> None:
    """Test a fully configured strategy against the contract of `CompressedStrategy` on simulated rounds.

    Tries ``examples`` runs for each of the `STRATEGY_PROMISES`, except those named in ``besides``. Afterwards the strategy's
    reports describe these test rounds. A failure raises `BrokenPromise` with the violated property, the observed behaviour and
    the smallest failing input.

    Examples
    --------
    >>> from flwr_robustcomp import Drive, NormThreshold
    >>> from flwr_robustcomp.testing import check_strategy
    >>> check_strategy(NormThreshold(compressor=Drive(), trim=2), examples=2)
    """
    hold_all(STRATEGY_PROMISES, strategy, besides, examples)
