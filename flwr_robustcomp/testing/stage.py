"""Contract checks for the stages of the defence, on simulated rounds."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import torch
from flwr.app import ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from hypothesis import strategies as st
from torch import Tensor

from flwr_robustcomp.clients import CompressionMod
from flwr_robustcomp.compressors import Identity
from flwr_robustcomp.errors import require
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies import RobustCompressed, Stage, default_defence
from flwr_robustcomp.testing.promise import Promise, gaussian, hold, hold_all, promise, rng
from flwr_robustcomp.testing.strategy import quiet
from flwr_robustcomp.wire import from_arrays, to_arrays

_NODES = 10
_ATTACKERS = 2
_ROUNDS = 4
_SHAPE = (130, 129)
"""A linear layer with its bias as the last column. It is just too large to be a small model."""


def _updates(seed: int, factor: float) -> Tensor:
    """Return the updates of unequal, non-IID nodes, shape (rounds, nodes, ...). Attackers multiply theirs by ``-factor``."""
    draws = gaussian((_ROUNDS + 1) * _NODES * _SHAPE[0] * _SHAPE[1], seed=seed).reshape(-1, _NODES, *_SHAPE)
    lasting = torch.stack([draws[0, -1] + draws[0, node % 3] * node / 3 for node in range(_NODES)])
    updates = lasting + draws[1:]
    updates[:, :_ATTACKERS] *= -factor
    return updates


def _strategy(stage: Stage) -> RobustCompressed:
    """Return the default with the stage in the place of its namesake, or else at the end."""
    stages = {member.name: member for member in (*default_defence(), stage)}
    return RobustCompressed(compressor=Identity(), trim=_ATTACKERS, filters=[*stages.values()], seed=0)


def _steps(stage: Stage, updates: Tensor, roles: Sequence[int] = range(_NODES), *, resume: bool = False) -> Tensor:
    """Return each round's step. Node i sends the updates of ``roles[i]``. With ``resume``, each round has a new server."""
    app = ClientApp(mods=[CompressionMod(Identity(), error_feedback=False, reply="update")])

    @app.train()
    def train(message: Message, context: Context) -> Message:
        role = roles[int(context.node_config["partition-id"])]
        update = updates[len(models) - 1, role]
        arrays = to_arrays({"weight": update[:, :-1], "bias": update[:, -1]})
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1 + role})}), reply_to=message)

    models = [torch.zeros(_SHAPE, device="cpu")]
    strategy = _strategy(stage)
    with quiet(), InProcessGrid(app, _NODES) as grid:
        for round_ in range(1, _ROUNDS + 1):
            if resume:
                state = strategy.state()
                strategy = _strategy(stage)
                strategy.restore(state)
                hold(strategy.state().get(stage.record) == state.get(stage.record), "load loses a part of what save wrote")
            model = to_arrays({"weight": models[-1][:, :-1], "bias": models[-1][:, -1]})
            replies = grid.send_and_receive(strategy.configure_train(round_, model, ConfigRecord(), grid))
            arrays, _ = strategy.aggregate_train(round_, replies)
            if arrays is None:
                raise AssertionError(f"round {round_} was skipped: {strategy.reports[-1].skipped}")
            models.append(torch.column_stack([*from_arrays(arrays).values()]))
    return torch.stack(models).diff(dim=0).flatten(1)


def _hold_equal(expected: Tensor, actual: Tensor) -> None:
    difference = float(expected.dist(actual))
    length = float(expected.norm())
    hold(difference <= 1e-5 * length, f"steps of length {length:.3g} change by {difference:.3g}")


_seeds = st.integers(0, 1000)


@promise("every round ends with a finite step", seed=_seeds)
def _finite(stage: Stage, seed: int) -> None:
    hold(bool(_steps(stage, _updates(seed, factor=0.5)).isfinite().all()), "a step holds NaN or an infinity")


@promise("neither the order nor the ids of the nodes matter", seed=_seeds)
def _order(stage: Stage, seed: int) -> None:
    updates = _updates(seed, factor=0.5)
    # The server sorts updates by a hash of their bytes, so another last bit gives the stage its rows in another order.
    nudged = updates.clone()
    nudged[..., 0, 0] *= 1 + 2 * torch.finfo(updates.dtype).eps
    _hold_equal(_steps(stage, updates), _steps(stage, nudged, rng(seed).permutation(_NODES).tolist()))


@promise("the state survives a checkpoint", seed=_seeds)
def _checkpoint(stage: Stage, seed: int) -> None:
    updates = _updates(seed, factor=0.5)
    _hold_equal(_steps(stage, updates), _steps(stage, updates, resume=True))


@promise("the step stays within the strategy's norm_bound", seed=_seeds, factor=st.sampled_from([-6.0, 6.0, 0.0, 1e9]))
def _bound(stage: Stage, seed: int, factor: float) -> None:
    updates = _updates(seed, factor)
    longest_honest = updates[:, _ATTACKERS:].flatten(2).norm(dim=2).max()
    ratio = float(_steps(stage, updates).norm(dim=1).max() / longest_honest)
    bound = _strategy(stage).norm_bound(_NODES)
    hold(ratio <= bound * (1 + 1e-5), f"a step is {ratio:.3g} times the longest honest update, and the bound is {bound:g}")


STAGE_PROMISES: tuple[Promise[Stage], ...] = (_finite, _order, _checkpoint, _bound)
"""The contract checks for a stage."""


def check_stage(stage: Stage, *, besides: Collection[str] = (), examples: int = 3) -> None:
    """Test a stage within the default defence, on ten nodes and a model with the arrays "weight" and "bias".

    Tries ``examples`` runs for each of the `STAGE_PROMISES`, except those named in ``besides``. A failure raises
    `BrokenPromise`.

    Examples
    --------
    >>> from flwr_robustcomp.strategies import default_defence
    >>> from flwr_robustcomp.testing import check_stage
    >>> check_stage(default_defence()[0], examples=1)
    """
    require(isinstance(stage, Stage), "stage", stage, "an instance of Stage")
    require(not stage.uses_root, "stage", stage.name, "one that needs no root")
    hold_all(STAGE_PROMISES, stage, besides, examples)
