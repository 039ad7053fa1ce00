"""`PersistentSearch`, the adaptive attack on defences that compare nodes with each other, and remember them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import chain
from typing import ClassVar, Literal, NamedTuple, get_args

import torch
from torch import Tensor

from flwr_robustcomp.errors import require_one_of
from flwr_robustcomp.simulations.attacks.base import Collusion, Model, Oracle, Seen, oracle_of
from flwr_robustcomp.simulations.attacks.hidden_ascent import HiddenAscent
from flwr_robustcomp.simulations.attacks.known_responses import KnownResponses
from flwr_robustcomp.simulations.attacks.search import honest_edge, honest_length, unit

__all__ = ["PersistentSearch"]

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
