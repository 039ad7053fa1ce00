"""The root's measurements of the nodes, its bounds on single arrays, and its running statistics.

Bounds on single arrays that hold against a majority: the root's value counts, but only within the nodes' middle third. Against
a minority, that third lies in the honest range, however poor the root's examples are. Against a majority of up to two thirds,
the result lies between the root's value and an honest one.

Moves running statistics, such as BatchNorm's, along with the weights. The nodes measure them before the step. Training does not
read them, so attackers can shift a layer's inputs unnoticed, until the statistics no longer fit. The root measures them before
and after the step.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_high
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.compressors.implicit_gram import rough_dots
from flwr_robustcomp.compressors.packing.exact import is_small_model
from flwr_robustcomp.compressors.packing.roles import Roles
from flwr_robustcomp.defence.round import Round
from flwr_robustcomp.defence.survivors import Survivors
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.base import shortening
from flwr_robustcomp.filters.own_arrays import vouched_own_norms
from flwr_robustcomp.filters.similarity import EarlyMean, robust_deviation
from flwr_robustcomp.ops.norms import vector_norm

BARRED = -1
FAVOURED = 1

MIDWAY = 0.5
"""Below this share of a helpful update's cosine, an update is more likely to be useless than to be like that one."""

_STANDOUT = 2.0
"""A member of too large a favoured group is spared only if it leads by this multiple of the (trim + 1)-th largest lead."""


def _third(values: Matrix) -> int:
    return math.ceil(len(values) / 3)


def middle_third(values: Matrix) -> tuple[Matrix, Matrix]:
    """Return the lower and the upper tercile along the first axis.

    If a third of the values are honest, the lower one is at most an honest value, and the upper one at least one.
    """
    ordered, rank = np.sort(values, axis=0), (len(values) - 1) // 3
    return ordered[rank], ordered[-1 - rank]


def upper_tercile(values: Matrix) -> float:
    """Return the smallest of the highest third of the values, shape (m,)."""
    return float(middle_third(values)[1])


class Testimony(NamedTuple):
    """A round's measurements of m updates, above all their cosines with the root's. Each array has shape (m,)."""

    at_model: Matrix  # where the nodes began, so no reply changes another's cosine
    at_candidate: Matrix  # on the way of the planned step, where it shows what an update breaks
    alignment: Matrix  # with the sum of the other updates' directions instead, or 0 if that is negative
    long: Mask  # the updates that are far longer than the median
    fresh: Matrix  # how much they count: 1, or for a slow node's stand-in the share that the model has yet to follow
    chance: float  # the standard deviation of the cosine of unrelated directions

    @property
    def cosines(self) -> Matrix:
        """The mean of both. By the trapezoid rule, it says how much each update lowers the root's loss."""
        return (self.at_model + self.at_candidate) / 2

    def scores(self, earlier: Matrix) -> Matrix:
        """Return how many standard deviations each cosine is above the median, or the node's ``earlier`` average if more.

        Hindsight sees a single noisy update too, and it must not count twice. The scores fade as the median node stops helping.
        """
        median = np.median(self.cosines)
        deviation = max(robust_deviation(self.cosines), self.chance)
        now = (self.cosines - median) / deviation
        earlier_deviation = max(robust_deviation(earlier), self.chance)
        before = (earlier - np.median(earlier)) / earlier_deviation
        borne_out = np.clip(median / deviation, 0, 1)
        return np.asarray(self.fresh * borne_out * np.maximum(now, before))

    def damping(self, noise: float, sharp: float) -> Matrix:
        """Return factors that shorten the updates that overshoot: they help at the model, and harm at the candidate.

        A root with a sharp minimum sees that in every update. So only a larger turn than the calmest third's counts. Single
        honest updates overshoot too, and the later stages hold a minority, so half of the turns must be ``sharp``.
        """
        turn = self.at_model - self.at_candidate
        if not median_high(turn) > sharp:
            return np.ones_like(turn)
        calm_turn, _ = middle_third(turn)
        usual_turn = max(float(calm_turn), noise)
        factors = np.square(usual_turn / np.maximum(turn, usual_turn))
        overshoots = (self.at_model > noise) & (self.at_candidate < 0)
        return np.where(overshoots, factors, 1.0)


class Records(NamedTuple):
    """The history of m nodes with the root. Each field has shape (m,), and is zero for a new node."""

    replies: Matrix
    cosine: Matrix  # a moving average
    merit: Matrix  # an average that gives the first replies the most weight, like `EarlyMean`
    doubt: Matrix  # from 1 on, the node has no weight
    favour: Matrix  # `BARRED`, 0 or `FAVOURED`

    def after(self, cosines: Matrix, smoothing: float) -> Records:
        """Add a round's cosines to the averages. ``smoothing`` is their weight in the moving one."""
        replies = self.replies + 1
        cosine = self.cosine + np.maximum(smoothing, 1 / replies) * (cosines - self.cosine)
        merit = self.merit + (cosines - self.merit) / (replies * (1 + np.log(replies)))
        return self._replace(replies=replies, cosine=cosine, merit=merit)

    @property
    def weights(self) -> Matrix:
        """The factor on each node's weight. The least doubted third keep all of theirs, whoever was sampled."""
        weights = np.clip(1 - self.doubt, 0, 1)
        by_doubt = np.lexsort((-self.cosine, self.doubt))  # the higher cosine breaks a tie
        weights[by_doubt[: _third(weights)]] = 1
        return weights

    @property
    def lost(self) -> float:
        """The share of all weight that doubt has taken."""
        return 1 - float(self.weights.mean())

    @property
    def best(self) -> Mask:
        """A mask of the third of the nodes with the highest average cosines."""
        return self.cosine >= upper_tercile(self.cosine)

    @property
    def best_third(self) -> float:
        """The lower median of the highest third of the average cosines, or 0 if that is negative."""
        rank = _third(self.cosine) // 2
        return max(0.0, float(np.sort(self.cosine)[-1 - rank]))

    @property
    def advantage(self) -> Matrix:
        """How far each node's average cosine exceeds both zero and the median; at most 0 if it is barred from favour."""
        advantage = self.cosine - max(0.0, float(np.median(self.cosine)))
        return np.where(self.favour == BARRED, np.minimum(advantage, 0), advantage)

    def spared(self, trim: int) -> Mask:
        """Mark up to ``trim`` favoured nodes. A larger group vouches for itself; sparing a part would leave the rest alone."""
        favoured = (self.weights == 1) & (self.favour == FAVOURED)
        if favoured.sum() > trim:
            group_advantage = max(0.0, np.sort(self.advantage[favoured])[-1 - trim])
            favoured &= self.advantage > _STANDOUT * group_advantage
        return np.asarray(favoured)


@dataclass(frozen=True)
class Trust:
    """The `Records` of all nodes by id, and what the nodes have shown about the root."""

    nodes: Mapping[int, Sequence[float]] = field(default_factory=dict)
    agreement: EarlyMean = field(default_factory=EarlyMean)  # of the best third with the root
    noise: float = 0.0  # how much a node's cosine varies from round to round
    alert: float = 0.0  # 1 after a sign that many nodes attack, from where it fades

    def of(self, nodes: Sequence[int]) -> Records:
        """Return the records of a round's nodes."""
        unknown = [0.0] * len(Records._fields)
        return Records(*np.array([self.nodes.get(node, unknown) for node in nodes]).T)

    def with_agreement(self, cosines: Matrix) -> Trust:
        """Add a round's cosines at the model to the agreement. Attackers can only raise it above the best honest third's."""
        best_third = np.sort(cosines)[-_third(cosines) :]
        return replace(self, agreement=self.agreement.after(float(best_third.mean())))


_SHORTEST = 1e-18
"""The square of a smaller norm underflows in float32."""


def chance_cosine(round_: Round) -> float:
    """Return the standard deviation of the cosine of unrelated updates."""
    return 1 / math.sqrt(round_.folding.dimension)


def cosines_with(survivors: Survivors, direction: Tensor) -> Matrix:
    """Return the cosines of the packed updates with a unit vector, shape (m,)."""
    norms = survivors.updates.norms
    spans = survivors.round_.by_span()
    products = sum(rough_dots(span.compressor, payloads, direction[span.start : span.stop]) for span, payloads in spans)
    cosines = np.nan_to_num(products / np.where(norms > 0, norms, 1))
    return np.asarray(np.clip(cosines, -1, 1))


def alignments(survivors: Survivors) -> Matrix:
    """Return each update's cosine with the sum of the others' directions, or 0 if that is negative; shape (m,)."""
    norms = survivors.updates.norms
    moving = norms > _SHORTEST
    to_unit_length = np.divide(1, norms, out=np.zeros_like(norms), where=moving)
    total = survivors.round_.sum(to_unit_length.tolist())
    length = vector_norm(total, 2)
    if not 0 < length < math.inf:
        return np.zeros_like(norms)
    with_total = length * cosines_with(survivors, total.div_(length))
    of_others = np.sqrt(np.maximum(length**2 - 2 * with_total + 1, 1))  # at least 1: updates that cancel have no direction
    return np.asarray(np.clip((with_total - 1) / of_others, 0, 1))


_MARGIN = 5.0
"""An array may take this multiple of its usual share of an update's norm."""


def bounded_buffers(round_: Round, trained: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the next values of the arrays that travel losslessly, such as BatchNorm statistics, from the root's model."""
    updates = round_.updates
    statistics = Roles(round_.model).statistics
    senders = Counter(name for update in updates for name in (*update.buffers, *update.exact))
    sent = [update.buffers | update.exact for update in updates]
    buffers = {}
    for name, count in senders.items():
        quorum = len(updates) / 3 if name in statistics else len(updates) / 2  # an honest third suffices for statistics
        if count >= quorum:
            of_nodes = [arrays.get(name, round_.model[name]) for arrays in sent]
            buffers[name] = _clip_to_middle_third(trained[name], of_nodes)
    return buffers


def _clip_to_middle_third(of_root: Tensor, of_nodes: list[Tensor]) -> Tensor:
    dtype = of_nodes[0].dtype
    numpy_dtype = torch.float32 if dtype == torch.bfloat16 else dtype
    values = torch.stack([of_root.to(dtype), *of_nodes]).to(numpy_dtype).numpy()  # (1 + m, ...)
    clipped = np.clip(values[0], *middle_third(values[1:]))
    return torch.from_numpy(np.asarray(clipped)).to(dtype)


def array_factors(round_: Round, update: Tensor, trim: int) -> Matrix:
    """Return factors, shape (m, arrays), that keep the nodes out of frozen arrays, and from concentrating on any other.

    ``update`` is the root's. Its share of each array counts up to the (``trim`` + 1)-th largest of the nodes', or of their
    shares in own counterparts of it.
    """
    norms = round_.array_norms()
    shares = _shares(norms)
    root_norms = np.array([vector_norm(update[slot.start : slot.stop], 2) for slot in round_.layout.compressed])
    usual_shares = _shares(root_norms)
    moving_nodes = np.count_nonzero(norms.any(axis=1))
    if moving_nodes > trim:
        lower_tercile, _ = middle_third(shares)
        names = [slot.name for slot in round_.layout.compressed]
        own_shares = vouched_own_norms(shares, names, round_.layout.shapes, trim)
        vouched_shares = np.maximum(np.sort(shares, axis=0)[-1 - trim], own_shares)
        usual_shares = np.minimum(np.maximum(usual_shares, lower_tercile), vouched_shares)
    if is_small_model(round_.layout.shapes):  # only its frozen arrays are protected
        return shortening(shares, np.where(usual_shares > 0, 1.0, 0.0))
    return shortening(shares, _MARGIN * usual_shares)


def _shares(norms: Matrix) -> Matrix:
    total = np.hypot.reduce(norms, axis=-1, keepdims=True)
    return np.asarray(norms / np.where(total > 0, total, 1))


Model = Mapping[str, Tensor]

_SHIFT = 1000.0
"""The probe shifts an array by this multiple of its size, beside which the noise of minibatches vanishes."""

_ERRORS = (0.2, 0.4)
"""Between these relative errors, the root's statistics cease to count. A random sample has about 0.1, and one class 0.6."""

_RATE_FACTOR = 2.0
"""A measured rate may be off by this factor. An entry's may differ from its array's by the rate over this."""


def renewal_rates(train: Callable[[Model], Model], model: Model, trained: Model, names: Sequence[str]) -> Matrix:
    """Return the share of each named array that training replaces, such as 1 - 0.9^steps; 0 if it is no moving average."""
    shifts = {name: _SHIFT * float(max(model[name].abs().max(), trained[name].abs().max())) for name in names}
    probed = train({**model, **{name: model[name] + shift for name, shift in shifts.items()}})
    rates = []
    for name, shift in shifts.items():
        by_entry = 1 - (probed[name].double() - trained[name].double()) / shift
        rate = float(by_entry.median())
        is_uniform = bool(((by_entry - rate).abs() < rate / _RATE_FACTOR).all())
        is_average = is_uniform and 1 / _SHIFT < rate < _RATE_FACTOR
        rates.append(min(rate, 1.0) if is_average else 0.0)
    return np.array(rates)


def moved_statistics(rate: float, old: tuple[Tensor, Tensor], new: tuple[Tensor, Tensor]) -> Tensor:
    """Return an array of the new model, moved towards what the root measures, by at most what the step has changed.

    The nodes check the root on the old model (`_ERRORS`). ``old`` and ``new`` hold the array in the two models, before and
    after the root's training, which renews the share ``rate`` of it.
    """
    before = _measured_by_root(*old, rate)
    after = _measured_by_root(*new, rate)
    of_nodes = new[0].double()
    measured = _measured_by_nodes(old[0].double(), of_nodes, before, rate)
    error = float(before.dist(measured) / measured.norm())
    belief = float(np.interp(error, _ERRORS, (1, 0)))
    target = torch.stack([of_nodes, of_nodes + after - before, after]).median(dim=0).values
    moved = torch.lerp(of_nodes, target, belief).to(new[0].dtype)
    usable = moved.isfinite()
    if (of_nodes >= 0).all():  # it may be a variance
        usable &= moved > 0
    return torch.where(usable, moved, new[0])


def _measured_by_root(given: Tensor, trained: Tensor, rate: float) -> Tensor:
    """Return where the root's moving average is heading."""
    return torch.lerp(given.double(), trained.double(), 1 / rate)


def _measured_by_nodes(old: Tensor, new: Tensor, of_root: Tensor, rate: float) -> Tensor:
    """Return where the nodes' average is heading. Their rate is unknown, so take the one from ``rate`` / 2 that fits best."""
    change = new - old
    stretch = ((of_root - old) * change).sum() / change.square().sum()
    return old + stretch.nan_to_num(1).clamp(1, _RATE_FACTOR / rate) * change
