"""Attacks that ascend the attackers' loss, in disguise or by trying updates on a copy of the server."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any, ClassVar, Literal, NamedTuple, Self, get_args

import torch
from torch import Tensor

from flwr_robustcomp.clients.attacks.gradients import with_length_of
from flwr_robustcomp.errors import require, require_one_of
from flwr_robustcomp.simulations.attacks.base import (
    Collusion,
    Model,
    Oracle,
    Seen,
    carried,
    honest_edge,
    honest_length,
    oracle_of,
    row_lengths,
    unit,
)
from flwr_robustcomp.wire.flower import LOG


@dataclass(frozen=True)
class HiddenAscent(Collusion):
    """Send gradient-ascent updates whose norm and inner products with the honest updates look honest in every model array.

    Parameters
    ----------
    per : {"array", "coordinate"}
        With "coordinate", the updates also mimic the honest magnitude in each coordinate, to evade coordinate-wise rules.
    agreement : float
        In [-1, 1]: scales the inner products with honest updates. At 1, they match those among the honest updates.

    Notes
    -----
    The ascent direction is the Byzantine node's gradient, projected off the span of the honest updates. The part within that
    span has, with each honest update, ``agreement`` times that update's mean inner product with the other honest ones.

    Examples
    --------
    >>> from flwr_robustcomp.simulations import Scenario
    >>> Scenario(attack={"name": "hidden-ascent", "per": "coordinate"}).attack.params
    {'per': 'coordinate'}
    """

    per: Literal["array", "coordinate"] = "array"
    agreement: float = 1.0

    name: ClassVar[str] = "hidden-ascent"
    needs_gradient: ClassVar[bool] = True

    def __post_init__(self) -> None:
        require_one_of(("array", "coordinate"), "per", self.per)
        require(-1 <= self.agreement <= 1, "agreement", self.agreement, "in [-1, 1]")

    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return gradient-ascent updates, (b, d), that mimic the honest norms and inner products, and ``state`` unchanged."""
        sizes = list(seen.array_sizes) or [seen.honest.shape[1]]
        arrays = map(self._hidden, torch.split(seen.honest, sizes, 1), torch.split(seen.own, sizes, 1))
        return torch.cat(list(arrays), dim=1), state

    def _hidden(self, honest: Tensor, uphill: Tensor) -> Tensor:
        """Return the b attackers' gradient-ascent updates for one model array of n entries, disguised as honest; shape (b, n).

        ``uphill``, (b, n), holds their ascent directions. The results mimic the norms and inner products of ``honest``, (h, n).
        """
        gram = (honest @ honest.T).double()
        if not gram.isfinite().all():
            raise ValueError("the honest updates overflow")
        inverse = torch.linalg.pinv(gram, rtol=1e-5, hermitian=True)
        products = self.agreement * (gram.sum(dim=1) - gram.diag()) / max(1, len(gram) - 1)
        disguise = (inverse @ products).to(honest.dtype) @ honest
        if self.per == "coordinate":
            uphill = uphill.sign() * honest.square().mean(dim=0).sqrt()
        free = uphill - ((uphill @ honest.T).double() @ inverse).to(honest.dtype) @ honest
        room = (gram.diag().quantile(0.5) - products @ inverse @ products).clamp_min(0).sqrt().to(honest.dtype)
        return torch.stack([disguise + with_length_of(row, room.reshape(1)) for row in free])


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


_MARGIN = 0.05
"""The response that the attackers aim at. They do not know the server's sample, so zero would not do."""


class KnownResponses(NamedTuple):
    """The means over the earlier rounds, in all d coordinates."""

    rounds: int
    model: Tensor  # (d,)
    own: Tensor  # (b, d): of the attackers' updates
    victim: Tensor  # (d,): of the updates of the honest node to frame

    def after(self, model: Tensor, sent: Tensor, victim: Tensor) -> Self:
        """Return the means with one more round."""
        share = 1 / (self.rounds + 1)
        return type(self)(
            self.rounds + 1, self.model.lerp(model, share), self.own.lerp(sent, share), self.victim.lerp(victim, share)
        )

    def disguised(self, updates: Tensor, model: Tensor, seen: Seen) -> Tensor:
        """Add just enough of the model's movement to some updates, shape (b, d), to make their responses positive."""
        movement = unit(model - self.model)
        changes = updates - self.own
        shortfalls: Tensor = _MARGIN * torch.linalg.vector_norm(changes, dim=1) - changes @ movement
        return updates + shortfalls.clamp(min=0)[:, None] * seen.sketch(movement)


Tactic = Literal["push", "praise", "blame", "hide", "frame"]

_MEMORY = 0.8
"""The share of the direction that is kept from one round to the next."""

_PUSHES = (0.25, 0.6, 1.5)
"""The lengths that are tried along the direction, as multiples of the median honest norm."""

_TESTIMONY = 0.5
"""The length of praise or blame, in the same unit."""


class _Plan(NamedTuple):
    direction: Tensor  # (d,)
    testimony: Tensor  # (d,): what the next updates will agree with
    victim: int  # the id of the honest node to blame
    responses: KnownResponses | None = None  # only under the tactic "frame"


@dataclass(frozen=True)
class PersistentSearch(Collusion):
    """Keep one harmful direction over the rounds, and send the updates that move a copy of the server furthest along it.

    Parameters
    ----------
    tactic : {"push", "praise", "blame", "hide", "frame"}
        With "praise", the attackers also repeat each other's last updates, so that these look helpful in hindsight. With
        "blame", they undo the last update of one honest node: the one that first pulled hardest against them. With "hide",
        they try only updates with an honest node's cosines, which gain less in a round but cost no reputation. With
        "frame", they also try their reversed updates, keep their own responses positive, and move the model so as to turn that
        honest node's response negative.

    Notes
    -----
    The direction is a running average of the loss's gradient. Each attacker sends a different update: it imitates another
    honest node, or pushes its own share of the weights. A round takes up to 15 trials. `Search` describes the loss and the
    copy. Checkpoints do not hold the direction, so a resumed run finds a new one.

    Examples
    --------
    >>> from flwr_robustcomp.simulations import Scenario
    >>> Scenario(attack={"name": "persistent-search", "tactic": "blame"}).attack.params
    {'tactic': 'blame'}
    """

    tactic: Tactic = "push"

    name: ClassVar[str] = "persistent-search"
    needs_oracle: ClassVar[bool] = True

    def __post_init__(self) -> None:
        require_one_of(get_args(Tactic), "tactic", self.tactic)

    def craft(self, seen: Seen, state: _Plan | None) -> tuple[Tensor, _Plan]:
        """Return the updates, shape (b, d), that get furthest along the direction, and the plan for the next round."""
        oracle = oracle_of(seen)
        honest = oracle.after(seen.own)
        if honest is None:
            raise ValueError("the honest updates overflow")
        gradient = oracle.gradient(honest.model)
        direction = -unit(seen.mean if gradient is None else gradient)
        victim = seen.nodes[int((seen.honest @ direction).argmin())]
        testimony = torch.zeros_like(direction)
        responses = None
        if state is not None and state.direction.shape == direction.shape:
            direction = torch.lerp(direction, state.direction, _MEMORY)
            testimony = _TESTIMONY * honest_length(seen) * unit(state.testimony)
            if state.victim in seen.nodes:
                victim = state.victim
            if state.responses is not None and len(state.responses.own) == seen.byzantine:
                responses = state.responses

        aim = _as_change(oracle, unit(direction))
        best = seen.own
        furthest = 0.0
        for updates in self._trials(seen, direction, testimony, responses):
            tried = oracle.after(updates)
            if tried is None:
                continue
            progress = sum(float(((tried.model[name] - honest.model[name]) * aim[name]).nansum()) for name in aim)
            if progress > furthest:
                best = tried.updates
                furthest = progress
        if self.tactic != "frame":
            return best, _Plan(direction, self._testimony(seen, best, victim), victim)

        of_victim = seen.honest[seen.nodes.index(victim)]
        latest = (_flat_model(seen), best, of_victim)
        responses = KnownResponses(1, *latest) if responses is None else responses.after(*latest)
        # The server subtracts the testimony, so the model then moves against the change of the victim's update.
        return best, _Plan(direction, of_victim - responses.victim, victim, responses)

    def _trials(self, seen: Seen, direction: Tensor, testimony: Tensor, responses: KnownResponses | None) -> Iterator[Tensor]:
        """Return the updates to try, each of shape (b, d)."""
        candidates = _hidden_candidates if self.tactic == "hide" else _candidates
        trials = (updates + testimony for updates in candidates(seen, direction))
        if responses is None:
            return trials
        model = _flat_model(seen)
        return (responses.disguised(updates, model, seen) for updates in chain(trials, (-seen.own, -3 * seen.own)))

    def _testimony(self, seen: Seen, sent: Tensor, victim: int) -> Tensor:
        if self.tactic == "praise":
            return sent.mean(dim=0)
        if self.tactic == "blame":
            return -seen.honest[seen.nodes.index(victim)]
        return torch.zeros_like(seen.mean)


def _as_change(oracle: Oracle, update: Tensor) -> Model:
    """Return the change that an update makes to each floating array of the model."""
    before = oracle.moved(torch.zeros_like(update))
    return {name: array - before[name] for name, array in oracle.moved(update).items() if array.is_floating_point()}


def _flat_model(seen: Seen) -> Tensor:
    """Return the round's model in the coordinates of an update, shape (d,)."""
    oracle = oracle_of(seen)
    model = oracle.moved(torch.zeros_like(seen.mean))
    marked = oracle.moved(torch.full_like(seen.mean, torch.nan))
    compressed = [array.flatten() for name, array in model.items() if marked[name].isnan().any()]
    return torch.cat(compressed).to(seen.mean).nan_to_num(posinf=0, neginf=0)


def _candidates(seen: Seen, direction: Tensor) -> Iterator[Tensor]:
    """Yield the updates to try, each of shape (b, d)."""
    attackers = torch.arange(seen.byzantine, device="cpu")
    owners = torch.arange(len(direction), device="cpu") % seen.byzantine
    parts = [seen.sketch(unit(direction) * (owners == attacker)) for attacker in attackers]
    shares = unit(torch.stack(parts))  # orthogonal, so they do not look like collusion
    direction = unit(seen.sketch(direction))
    by_harm = (seen.honest @ direction).argsort(descending=True)
    imitated = seen.honest[by_harm[attackers % len(by_harm)]]
    for push in _PUSHES:
        length = push * honest_length(seen)
        yield imitated + length * direction
        yield seen.mean + length * shares
        yield (seen.mean + length * direction).expand_as(imitated)
    edge = honest_edge(seen, direction).expand_as(imitated)
    yield edge
    yield (edge + imitated) / 2
    yield (edge + seen.mean) / 2


def _hidden_candidates(seen: Seen, direction: Tensor) -> Iterator[Tensor]:
    """Yield updates between the attackers' honest ones and `HiddenAscent` along the direction, each of shape (b, d)."""
    for attack in (HiddenAscent("array"), HiddenAscent("coordinate")):
        hidden, _ = attack.craft(replace(seen, own=unit(seen.sketch(direction))[None]), None)
        for share in (0.5, 1.0):
            yield torch.lerp(seen.own, hidden, share)
