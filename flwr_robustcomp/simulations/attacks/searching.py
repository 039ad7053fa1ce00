"""`Search`, the attack that adapts to any strategy by trying updates on a copy of it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import torch
from torch import Tensor

from flwr_robustcomp.errors import require
from flwr_robustcomp.simulations.attacks.base import Collusion, Seen, oracle_of
from flwr_robustcomp.simulations.attacks.hidden_ascent import HiddenAscent
from flwr_robustcomp.simulations.attacks.search import carried, honest_edge, row_lengths, unit
from flwr_robustcomp.wire.flower import LOG

__all__ = ["TRIALS", "Search"]

TRIALS = 15
"""The most updates that `Search` tries in a round."""

_STRETCHES = (1.5, 4.0, 100.0)
"""Factors by which the best update is lengthened, one after the other, while that does more harm."""

_QUIET = 10.0
"""Seconds after which a search logs how far it is."""


@dataclass(frozen=True)
class Search(Collusion):
    """Try up to 15 updates a round on a copy of the server, and send the one that leaves the highest loss.

    Parameters
    ----------
    every : int
        Strike only in the rounds that this number divides, and help in the others, to win back the trust of a defence.
    share : float
        In (0, 1]: how far the attackers go from their honest updates towards the harmful ones. Below 1, these keep about the
        honest length.

    Notes
    -----
    The search begins with the honest updates, which it keeps unless another does more harm. It then tries nine directions, most
    of them those of the fixed attacks. It turns the best one further uphill, by the gradient at the model that it leads to, and
    at last varies its length. It looks one round ahead, so its harm is a lower bound on what attackers can do.

    It keeps no state, so a resumed run continues the same curve. Fang et al. 2020 and Shejwalkar and Houmansadr 2021 also tune
    an update against the server's rule; they maximise the aggregate's deviation, not a loss.

    *The loss.* In the problem ``classification``, the attackers hold 1,000 training examples, and the loss is a smooth error
    rate on them. In other problems it is the problem's metric, and in an app it is the app's evaluation.

    *The copy* has the server's state, but has no observer and reaches no node. It draws other numbers from the global
    generators than the server will, so the attackers do not learn DP noise. Its log and the files that it writes are discarded,
    except for writes to a file that is already open, or by native code other than `torch.save`. Calls to a service, such as
    Weights & Biases, are not held back.

    Your globals, closures and class attributes are restored, with the containers, torch optimisers and arrays up to the model's
    size that they hold. Keep other libraries' objects, such as a data frame, on the strategy itself. The same goes for all
    state of code that is installed in ``site-packages``. A strategy that holds a lock or an open file is refused, unless
    ``__getstate__`` leaves that out and ``__setstate__`` creates it again.

    *Outside a scenario*, list ``Accomplice(partitions=[0])`` as the first mod of your ClientApp, and wrap its Grid in
    ``ColludingGrid(grid, Search(), server=strategy, data=data)``. Pass the strategy that you start, wrappers included. The data
    are ``AttackerData.of_classifier(module, inputs, labels)``, or ``AttackerData(loss, gradient)``.

    Examples
    --------
    >>> from flwr_robustcomp.simulations import Scenario
    >>> Scenario(attack={"name": "search", "every": 3}).attack.params
    {'every': 3}
    """

    every: int = 1
    share: float = 1.0

    name: ClassVar[str] = "search"
    needs_oracle: ClassVar[bool] = True

    def __post_init__(self) -> None:
        require(type(self.every) is int and self.every >= 1, "every", self.every, "an integer from 1")
        require(0 < self.share <= 1, "share", self.share, "in (0, 1]")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the most harmful of the updates tried, or between strikes the most helpful, and ``state`` unchanged."""
        if oracle_of(seen).round_ % self.every:
            trials = _Trials(seen, sign=-1)
            trials.improves("the honest mean", seen.mean)
        else:
            trials = _Trials(seen, share=self.share)
            for name, updates in _directions(seen, trials.uphill()):
                trials.improves(name, updates)
            self._refine(seen, trials)
        trials.log()
        return trials.best.updates, state

    def _refine(self, seen: Seen, trials: _Trials) -> None:
        uphill, lengths = trials.uphill(), row_lengths(trials.aim)
        trials.improves(f"{trials.name}, turned uphill", unit(unit(trials.aim) + unit(uphill)) * lengths)
        trials.improves(f"{trials.name}, towards the edge", 0.5 * trials.aim + 0.75 * honest_edge(seen, uphill))
        name, aim = trials.name, trials.aim
        for factor in _STRETCHES if self.share == 1 else _STRETCHES[:1]:  # a longer aim would undo the share
            longest = float(row_lengths(aim).max())
            if not trials.improves(f"{name}, times {factor:g}", aim * (carried(factor * longest, aim.dtype) / longest)):
                break
        if trials.aim is aim:
            trials.improves(f"{name}, shortened", aim / _STRETCHES[0])
            trials.improves(f"{name}, halfway to the honest mean", (aim + seen.mean) / 2)


class _Trials:
    """A round's best trial so far, by ``sign`` times the loss. Its ``aim`` is the update before ``share`` is applied."""

    def __init__(self, seen: Seen, *, sign: int = 1, share: float = 1.0) -> None:
        self._seen, self._oracle, self._sign, self._share = seen, oracle_of(seen), sign, share
        self._count, self._logged = 1, time.monotonic()
        if (honest := self._oracle.after(seen.own)) is None:
            raise ValueError("the honest updates overflow")
        self.name, self.aim, self.best, self._honest_loss = "their honest updates", seen.own, honest, honest.loss

    def improves(self, name: str, aim: Tensor) -> bool:
        """Try updates, and keep them if they beat the best so far."""
        if time.monotonic() - self._logged > _QUIET:
            self.log()
        updates = aim if self._share == 1 else torch.lerp(self._seen.own, aim, self._share)
        tried = self._oracle.after(updates) if updates.isfinite().all() else None
        self._count += 1
        if tried is None or self._sign * tried.loss <= self._sign * self.best.loss:
            return False
        self.name, self.aim, self.best = name, aim, tried
        return True

    def uphill(self) -> Tensor:
        """Return the update that raises the loss fastest from the best model so far; without a gradient, the reversed mean."""
        gradient = self._oracle.gradient(self.best.model)
        return -(self._seen.mean if gradient is None else self._seen.sketch(gradient))

    def log(self) -> None:
        self._logged = time.monotonic()
        LOG.info(
            "\t> the attackers' best of %d trials: %s (loss %.4g, against %.4g if honest)",
            *(self._count, self.name, self.best.loss, self._honest_loss),
        )


def _directions(seen: Seen, uphill: Tensor) -> Iterator[tuple[str, Tensor]]:
    """Yield the named updates from which the search chooses, one at a time, since each is as large as the model."""
    harm = unit(seen.honest) @ uphill
    yield "their own updates, reversed", -1.5 * seen.own
    yield "the honest mean, reversed", _at_honest_length(seen, -seen.mean)
    yield "the most helpful honest update, reversed", _at_honest_length(seen, -seen.honest[harm.argmin()])
    yield "the most harmful honest update", 1.5 * _at_honest_length(seen, seen.honest[harm.argmax()])
    yield "gradient ascent", _at_honest_length(seen, uphill)
    yield "overshooting", _at_honest_length(seen, -uphill)
    yield "the edge of the honest range", honest_edge(seen, uphill)
    for attack in (HiddenAscent("array"), HiddenAscent("coordinate")):
        yield f"ascent hidden by {attack.per}", attack.craft(replace(seen, own=uphill[None]), None)[0][0]


def _at_honest_length(seen: Seen, direction: Tensor) -> Tensor:
    """Scale a direction to the longest honest update or, if the server trims by norm, to the longest that it would keep."""
    update: Tensor = unit(direction) * torch.linalg.vector_norm(seen.honest, dim=1).max()
    if seen.trim and (norm := seen.norm(update)):
        update *= 0.99 * sorted(seen.norms)[-min(seen.trim, len(seen.norms))] / norm
    return update
