"""The interface of colluding attacks, and the scaling and search that adaptive ones share."""

from __future__ import annotations

import bisect
import copy
import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, NamedTuple, Protocol, Self

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from flwr_robustcomp._internal.logits import logits_of
from flwr_robustcomp.component import resolve
from flwr_robustcomp.construction import ANY_CLASS, constructed, constructing
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import FILTERS, Filter, Matrix, Vectors, chain
from flwr_robustcomp.ops.norms import in_units, vector_norm

Model = dict[str, Tensor]
"""A model's arrays by name, as in a state dict."""

_SPREAD = 6.0
"""The standard deviation of an example's logits in the attackers' smooth error rate. From 4 to 8 the harm is about the same."""

_COLUMNS = 1 << 13
"""So many coordinates of the honest updates are worked on at a time, so that the temporaries stay in the cache."""

_SQUARABLE = (1e-10, 1e10)
"""If the largest deviation is in this range, no square has overflowed, and none that matters has underflowed."""


@dataclass(frozen=True)
class AttackerData:
    """The attackers' examples, as functions of a model's state dict.

    Attributes
    ----------
    loss : callable
        Returns the number that `Search` tries to raise.
    gradient : callable, optional
        Returns the gradient of the loss by array name; an array that is left out has none. `Search` can do without it.
        `BoxedBackdoor` needs it, on examples that carry the trigger.
    """

    loss: Callable[[Model], float]
    gradient: Callable[[Model], Mapping[str, Tensor]] | None = None

    @classmethod
    def of_classifier(cls, module: nn.Module, inputs: Any, labels: Tensor, *, backdoor: bool = False) -> Self:
        """Return the data of attackers who hold these examples. ``module`` maps ``inputs`` to logits, and is left as it is.

        The loss is a smooth error rate: the probability of a wrong class, with the logits scaled to a fixed spread. A search by
        cross-entropy, or without that scaling, spends its effort on the model's confidence, and costs far less accuracy.
        For a ``backdoor``, whose examples must already be marked, the loss is the cross-entropy.
        """
        with constructing(ANY_CLASS):
            network = copy.deepcopy(module).eval()

        def loss(model: Model) -> Tensor:
            unknown = network.load_state_dict(model, strict=False).unexpected_keys  # a model may lack frozen and tied arrays
            require(not unknown, "the model's arrays", unknown[:3], "those of the attackers' module")
            logits = logits_of(network(inputs))
            by_class = logits.dim() > 1 and logits.shape[-1] > 1
            require(by_class, "the shape of the logits", tuple(logits.shape), "(..., classes), with at least two classes")
            logits = logits.flatten(0, -2)
            if backdoor:
                return functional.cross_entropy(logits, labels.flatten())
            logits = logits * (_SPREAD / logits.std(dim=1).mean().clamp_min(1e-12))
            return 1 - functional.cross_entropy(logits, labels.flatten(), reduction="none").neg().exp().mean()

        def gradient(model: Model) -> Model:
            network.zero_grad()
            loss(model).backward()  # type: ignore[no-untyped-call]
            return {name: array.grad.cpu() for name, array in network.named_parameters() if array.grad is not None}

        return cls(torch.no_grad()(lambda model: float(loss(model))), gradient)


class Tried(NamedTuple):
    """Byzantine updates, the model that the server would make of them, and the attackers' loss there."""

    updates: Tensor
    model: Model
    loss: float


class Oracle(Protocol):
    """What attackers who hold data, and a copy of the server, can find out in a round."""

    round_: int

    def after(self, updates: Tensor) -> Tried | None:
        """Try Byzantine updates, shape (d,) or (b, d), on a copy of the server; None if they cannot be sent."""

    def moved(self, update: Tensor) -> Model:
        """Return the round's model after a plain step along one update, shape (d,)."""

    def gradient(self, model: Model) -> Tensor | None:
        """Return the gradient of the attackers' loss, shape (d,); None if they have none."""


@dataclass(frozen=True)
class Seen:
    """The adversary's view of one round: the input of a colluding attack.

    Attributes
    ----------
    honest : Tensor, shape (h, d), float32 or float64, h >= 1
        The honest updates after compression and decompression: Q(x_i), not x_i.
    nodes : tuple of int, h of them
        The ids of the honest nodes, which are stable across rounds.
    norms : tuple of float, h of them
        The norms by which the server ranks the honest updates for trimming.
    byzantine : int
        The number b >= 1 of Byzantine replies.
    norm : callable
        Maps a vector, shape (d,), to the norm that the server would rank it by; the largest of b draws if that is random.
    trim : int or None
        How many replies the server trims; None if it does not trim by norm.
    rng : numpy.random.Generator
        This round's random generator.
    own : Tensor, shape (b, d), dtype of ``honest``
        The updates that the Byzantine nodes got from honest training. Attacks use them as a disguise.
    sent : callable
        Maps crafted vectors v_j, shape (b, d), to Q(v_j), as the server would decode them.
    sizes, trusted : tuple of float, tuple of bool
        Each node's data size and trust flag as declared to the server, honest nodes first; empty if none are declared.
    total_size : float
        The total declared data size of all nodes, sampled or not; 0 if none is declared.
    array_sizes : tuple of int
        The sizes of the model's arrays, which add up to d; empty if unknown.
    oracle : Oracle or None
        The attackers' data and their copy of the server, for an attack that sets ``needs_oracle``.
    sketch : callable
        Below one bit, updates lie in the round's subspace, and the rest of a crafted vector is lost. This maps a gradient,
        shape (d,), into that subspace, with the gain of an honest update. From one bit on it changes nothing.
    """

    honest: Tensor
    nodes: tuple[int, ...]
    norms: tuple[float, ...]
    byzantine: int
    norm: Callable[[Tensor], float]
    trim: int | None
    rng: np.random.Generator
    own: Tensor
    sent: Callable[[Tensor], Tensor]
    sizes: tuple[float, ...] = ()
    trusted: tuple[bool, ...] = ()
    total_size: float = 0.0
    array_sizes: tuple[int, ...] = ()
    oracle: Oracle | None = None
    sketch: Callable[[Tensor], Tensor] = field(default=torch.detach, kw_only=True)

    @property
    def m(self) -> int:
        """The number of replies, honest and Byzantine: h + b."""
        return len(self.honest) + self.byzantine

    @property
    def mean(self) -> Tensor:
        """Mean of the honest vectors, shape (d,)."""
        return self.honest.mean(dim=0)

    @property
    def spread(self) -> Tensor:
        """Population standard deviation of the honest updates per coordinate, shape (d,)."""
        deviations = _deviations(self.honest)
        if _SQUARABLE[0] < vector_norm(deviations, math.inf) < _SQUARABLE[1]:
            return deviations
        scaled, peak = in_units(self.honest)
        return _deviations(scaled).mul_(peak)


def _deviations(rows: Tensor) -> Tensor:
    """Return each column's standard deviation. `torch.std` takes ten times as long over a few rows."""
    variances = [(columns - columns.mean(dim=0)).square_().mean(dim=0) for columns in torch.split(rows, _COLUMNS, dim=1)]
    return torch.cat(variances).sqrt_()


class Collusion(ABC):
    """Base class of colluding attacks. Instances are immutable; `craft` takes and returns the state between rounds."""

    name: ClassVar[str]
    kind: ClassVar[str] = "colluding"
    needs_gradient: ClassVar[bool] = False
    """Whether the attack needs the Byzantine nodes to compute gradient-ascent updates instead of training honestly."""
    needs_oracle: ClassVar[bool] = False
    """Whether the attack reads ``seen.oracle``."""

    def init(self) -> Any:
        """Return the attack's initial state; None for a stateless attack."""
        return None

    @abstractmethod
    def craft(self, seen: Seen, state: Any) -> tuple[Tensor, Any]:
        """Return the Byzantine updates, in the dtype of ``seen.honest``, and the next state.

        The shape is (d,) if all Byzantine nodes send the same vector, or (b, d) for one row per node.
        """


def crafted(attack: Collusion, seen: Seen, state: Any) -> tuple[Tensor, Any]:
    """Return the Byzantine updates and next state from ``attack.craft``; raise `ConfigurationError` on a bad type or shape."""
    result, size = attack.craft(seen, state), seen.honest.shape[1]
    got = type(result).__name__
    if isinstance(result, tuple) and len(result) == 2:
        x, after = result
        if isinstance(x, Tensor) and x.shape in ((size,), (seen.byzantine, size)):
            return x, after
        got = f"shape {tuple(x.shape)}" if isinstance(x, Tensor) else type(x).__name__
    allowed = f"a Tensor of shape ({size},) or ({seen.byzantine}, {size}) and a state"
    raise ConfigurationError(f"attack {attack.name!r} must return {allowed}, got {got}")


def oracle_of(seen: Seen) -> Oracle:
    """Return ``seen.oracle``; raise `ConfigurationError` if there is none."""
    if seen.oracle is None:
        raise ConfigurationError("seen.oracle must be set for this attack, got None: give ColludingGrid a server and data")
    return seen.oracle


_ROOM = 2.0**-10
"""Crafted norms are capped at this factor times sqrt(dtype maximum), so that a sum of a million squares cannot overflow."""


def honest_length(seen: Seen) -> float:
    """Return the median l2 norm of the decompressed honest updates."""
    return float(torch.linalg.vector_norm(seen.honest, dim=1).median())


def row_lengths(rows: Tensor) -> Tensor:
    """Return the l2 norm of each row, with 1 for a zero row so that division is safe."""
    norms = torch.linalg.vector_norm(rows, dim=-1, keepdim=True)
    return torch.where(norms > 0, norms, 1.0)


def unit(rows: Tensor) -> Tensor:
    """Scale each row to unit length; a zero row stays zero."""
    return rows / row_lengths(rows)


def honest_edge(seen: Seen, uphill: Tensor) -> Tensor:
    """Return, for each weight, the honest value that lies furthest uphill."""
    return torch.where(uphill > 0, seen.honest.amax(dim=0), seen.honest.amin(dim=0))


def against(seen: Seen) -> Tensor:
    """Return the unit vector opposite to the honest mean, shape (d,); zero if the mean is zero."""
    length = torch.linalg.vector_norm(seen.mean)
    return -seen.mean / length if length > 0 else torch.zeros_like(seen.mean)


def carried(length: float, dtype: torch.dtype) -> float:
    """Cap a norm so that its square fits safely in the dtype.

    A compressor would reject a longer vector, and the honest update would be sent instead of the attack.
    """
    return min(length, _ROOM * math.sqrt(torch.finfo(dtype).max))


def decoded_at(seen: Seen, rows: Tensor, length: float) -> Tensor:
    """Scale each row, shape (b, d), so that its l2 norm after compression and decoding is ``length``.

    A row that decodes to zero is not scaled. Scaling works because Q(c x) = c Q(x) for every compressor except the plain sign,
    which ignores the scale. The factor depends on the direction: a vector with one non-zero coordinate shrinks by sqrt(d) under
    l1-sign, and not at all under top-k.
    """
    decoded = torch.linalg.vector_norm(seen.sent(rows), dim=1)  # (b,)
    before = torch.linalg.vector_norm(rows, dim=1)  # (b,)
    factors = torch.where(decoded > 0, length / decoded, 1.0)
    most = torch.where(before > 0, carried(math.inf, rows.dtype) / before, 1.0)
    return rows * torch.minimum(factors, most).to(rows.dtype)[:, None]


def orthonormal(seen: Seen, count: int) -> Tensor:
    """Return random unit vectors, orthogonal to each other and to the honest mean, shape (count, d).

    Only d - 1 such vectors exist, so a larger ``count`` repeats them.
    """
    d = seen.honest.shape[1]
    room = max(1, min(count, d - 1))
    drawn = torch.from_numpy(seen.rng.standard_normal((d, room))).to(seen.honest.dtype)
    basis: Tensor = torch.linalg.qr(torch.cat([against(seen)[:, None], drawn], dim=1))[0].T  # (min(d, room + 1), d)
    rows = basis[1:] if d > 1 else basis
    return rows[torch.arange(count, device="cpu") % len(rows)]


CHAIN = "length+loose-clipping+directions+spectral"
"""The filters that adaptive attacks assume the server runs by default, in order. Each needs only the updates' Gram matrix."""

LENGTH_SCREEN = 5.0
"""Attacks assume that the server's ``length`` filter drops updates longer than this multiple of the median norm."""

_DOUBLINGS = 24
_NEAR = 8
"""Each of so many halvings of the first scale is tried, before the search jumps to the smallest."""

_BISECTIONS = 5
"""Bisection steps in the search for the strongest undetected attack; five find its scale within a factor of 2^(1/32)."""

_ROUNDING = 1e-9
"""Relative tolerance for rounding errors when aggregation weights are compared."""


@dataclass(frozen=True, kw_only=True)
class Unseen(Collusion):
    """Base class of adaptive attacks that simulate the server's filters and send the strongest updates that pass.

    Parameters
    ----------
    filters : str
        The server's filters, as names joined by ``+``.
    trim : int, optional
        Their budget of updates to drop or clip; by default the strategy's, else the colluder count.
    """

    filters: str = CHAIN
    trim: int | None = None

    def __post_init__(self) -> None:
        require(self.trim is None or self.trim >= 0, "trim", self.trim, "at least 0")
        for stage in _filters(self.filters, 0):
            require(not stage.looks_at, "filters", stage.name, "names of filters that need inner products only, joined by +")

    def chain(self, seen: Seen) -> list[Filter]:
        """Build the filters that the adversary assumes the server runs, in order, to test crafted updates on."""
        return _filters(self.filters, believed_trim(seen, self.trim))


def believed_trim(seen: Seen, trim: int | None) -> int:
    """Return how many updates attackers assume are dropped: ``trim``, else the server's setting, else the attacker count."""
    known = seen.trim if trim is None else trim
    return seen.byzantine if known is None else known


def _filters(filters: str, trim: int) -> list[Filter]:
    made = []
    for name in filters.split("+"):
        options = {"factor": LENGTH_SCREEN} if name == "length" else {}
        made.append(constructed(resolve("filters", FILTERS, name, base=Filter), trim, **options))
    return made


def largest_unseen(
    seen: Seen,
    make: Callable[[float], Tensor],
    filters: Sequence[Filter],
    start: float | None,
    *,
    looked_at: slice = slice(None),
    most: float = math.inf,
) -> tuple[Tensor, float]:
    """Find the largest attack scale at which the server's filters drop no colluder; return the crafted updates and that scale.

    ``make`` maps a scale to the colluders' updates before compression, shape (b, d); scale 0 gives honest ones. ``filters`` run
    in order on the decoded honest updates and those crafted rows that ``looked_at`` selects. The search begins at ``start``, or
    1, and never exceeds ``most``. The scale is 0 if nothing passes, or if the filters have too few updates to run.

    A clipped colluder still passes. It counts as dropped if the filters give it less aggregation weight than clipping alone
    would. The maximum may be local: the search stops once doubling the scale fails or exceeds ``most``.
    """
    honest = seen.honest
    honest_gram = (honest @ honest.T).double().numpy()  # (h, h)
    m = len(honest) + len(range(*looked_at.indices(seen.byzantine)))
    shortening = [stage for stage in filters if stage.left(m, int(stage.trim)) == m]

    def passes(scale: float) -> bool:
        vectors = Vectors.of_gram(gram_of(honest_gram, honest, seen.sent(make(scale))[looked_at]))
        try:
            weights, fair = chain(filters, vectors), chain(shortening, vectors)
        except ConfigurationError:
            return False
        return bool((weights >= (1 - _ROUNDING) * fair)[len(honest) :].all())

    scale = largest_scale(passes, start, most)
    return make(scale), scale


def largest_scale(passes: Callable[[float], bool], start: float | None, most: float = math.inf) -> float:
    """Return the largest positive scale for which ``passes`` is true, by doubling and bisection; 0 if there is none.

    The search begins at ``start``, or at 1 if that is None or 0. It never exceeds ``most``, which must be positive.
    """
    low = high = min(start or 1.0, most)
    if passes(low):
        for _ in range(_DOUBLINGS):
            if low == most:
                return low
            high = min(2 * low, most)
            if not passes(high):
                break
            low = high
        else:
            return low
    else:
        halvings = _fewest_halvings(lambda count: passes(high / 2**count))
        if halvings is None:
            return 0.0
        low = high / 2**halvings
        high = 2 * low
    for _ in range(_BISECTIONS):
        middle = (low * high) ** 0.5
        low, high = (middle, high) if passes(middle) else (low, middle)
    return low


def _fewest_halvings(passes: Callable[[int], bool]) -> int | None:
    """Return the least count that passes, or None, as is common among many nodes.

    Near the start a single count may pass, so each is tried. Further down the updates are nearly honest, and hardly differ.
    """
    for failed, count in itertools.pairwise((*range(_NEAR + 1), _DOUBLINGS)):
        if passes(count):
            return bisect.bisect_left(range(count), True, lo=failed + 1, key=passes)
    return None


def gram_of(own: Matrix, honest: Tensor, crafted: Tensor) -> Matrix:
    """Extend ``own``, the Gram matrix of the h honest updates, by k crafted updates; the result has shape (h + k, h + k)."""
    across = (honest @ crafted.T).double().numpy()  # (h, k)
    return np.block([[own, across], [across.T, (crafted @ crafted.T).double().numpy()]])
