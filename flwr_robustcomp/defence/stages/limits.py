"""The stages that limit an update's norm, its arrays and its coordinates.

With t attackers, any t + 1 nodes include an honest one. So each limit follows from the (t + 1)-th largest value.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np

from flwr_robustcomp.compressors.by_array import Clipping
from flwr_robustcomp.compressors.packing.exact import is_small_model
from flwr_robustcomp.defence.length_screen import NORM_MARGIN, overlong
from flwr_robustcomp.defence.stage import Arrays, Stage, tuned
from flwr_robustcomp.defence.summation import clip_arrays
from flwr_robustcomp.defence.survivors import OwnArrays, RelaxedLimits, RunContext, Survivors
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.base import shortening
from flwr_robustcomp.filters.own_arrays import vouched_own_norms
from flwr_robustcomp.randomness import generator


@dataclass(frozen=True)
class NormLimit(Stage):
    """Clip each update to a norm that an honest node has too, so that no attacker pulls harder than that node.

    With r the (t + 1)-th largest norm, each update x becomes

        x min(1, r / ||x||).

    Updates beyond the length screen's limit do not vouch for each other, so r is at most the longest of the others. If at most
    t nodes move, the last round's radius stays.

    Parameters
    ----------
    declared_margin : float
        A factor on the radius where the operator vouches for all sizes. Norms are then divided by what a size explains, which
        is only an estimate.
    sampled_margin : float
        A sample often holds more than t attackers. So its radius is at most this multiple of the median of the non-zero norms.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp import Aggregator
    >>> from flwr_robustcomp.stages import NormLimit
    >>> Aggregator(trim=1, filters=[NormLimit()])(np.array([[2.0], [2.0], [2.0], [-8.0]]))  # -8 counts as -2
    array([1.])
    """

    declared_margin: float = tuned(NORM_MARGIN, least=1)
    sampled_margin: float = tuned(NORM_MARGIN, least=1)

    name: ClassVar[str] = "norm-limit"
    is_limit: ClassVar[bool] = True
    limits_norms: ClassVar[bool] = True

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Clip the updates. The state holds the radius."""
        trim = survivors.expected(self.trim)
        if not trim:
            return survivors, state
        radius = self._radius(survivors.full_norms, trim, survivors)
        if radius == 0:
            radius = float(state.get("radius", 0.0))
        return survivors.shortened(shortening(survivors.norms, radius), self.name), {"radius": np.array(radius)}

    def _radius(self, norms: Matrix, trim: int, survivors: Survivors) -> float:
        weights = survivors.updates.weights
        if weights is not None and not weights.by_count:
            trim = weights.longest_suspects(norms)
        ordinary = ~overlong(survivors, survivors.limit, by_claims=True)
        radius = float(min(np.sort(norms)[-1 - trim], norms.max(where=ordinary, initial=0)))
        if survivors.updates.believed.all():
            radius *= self.declared_margin
        elif survivors.context.sampled and radius > 0:
            radius = min(radius, self.sampled_margin * float(np.median(norms[norms > 0])))
        return min(radius, survivors.limit)

    def norm_bound(self, bound: float, context: RunContext) -> float:
        """Return at most 1, since the radius is at most an honest norm. That does not cover sizes that the operator sets."""
        return min(bound, 1.0)

    def load(self, records: Arrays) -> Any:
        """Load and validate the last radius."""
        return self.finite(super().load(records), radius=())


@dataclass(frozen=True)
class ArrayLimit(Stage):
    """Clip each array by itself, so that attackers cannot spend their length on a sensitive layer.

    Let v be the (t + 1)-th largest of the nodes' norms of an array, and m their median. Each node's array x becomes

        x min(1, r / ||x||),  where r = v min((v / m)^2, widest).

    So the radius is wider where the nodes' norms differ. An array that at most t nodes move stays as it is in the model.

    Experts and a head for each site are exceptions. An array is a node's *own* if it has over eight times as large a share of
    that node's update as of the median node's. If more than t nodes have own arrays among its counterparts, r is at least
    ``widest`` times the (t + 1)-th largest of their norms. *Counterparts* have the same shape, and names that differ in one
    part. Within a container, as in ``heads.paris.weight`` and ``heads.rome.weight``, their first axes may differ. The same
    holds for all counterparts that more than t nodes train, if more than t nodes each leave one of these unchanged.

    Parameters
    ----------
    widest : float
        The largest factor on v.
    small_model_margin : float
        The factor on v for a model of up to 16,384 weights. That is often linear, and clipping its intercept but not its
        weights would ruin the fit.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp import Aggregator
    >>> from flwr_robustcomp.stages import ArrayLimit
    >>> honest = {"body": np.ones(20_000), "head": np.array([1.0])}
    >>> attack = {"body": np.ones(20_000), "head": np.array([-90.0])}
    >>> Aggregator(trim=1, filters=[ArrayLimit()])([attack, honest, honest, honest])["head"]  # -90 counts as -1
    array([0.5])
    """

    widest: float = tuned(2.0, least=1)
    small_model_margin: float = tuned(20.0, least=1)

    name: ClassVar[str] = "array-limit"
    serves_any_rule: ClassVar[bool] = True
    is_limit: ClassVar[bool] = True

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Clip the arrays. The state holds their radii."""
        if not survivors.expected(self.trim):
            return survivors, state
        ascending = np.sort(survivors.array_norms, axis=0)  # (m, arrays)
        vouched = ascending[-1 - survivors.attackers(self.trim)]
        median = ascending[(len(ascending) - 1) // 2]
        if is_small_model(survivors.round_.layout.shapes):
            radii = vouched * self.small_model_margin
        else:
            radii = vouched / np.maximum(shortening(vouched, median) ** 2, 1 / self.widest)
        shapes = survivors.round_.layout.shapes
        own_norms = vouched_own_norms(survivors.array_norms, survivors.array_names, shapes, survivors.expected(self.trim))
        survivors, radii = clip_arrays(survivors, radii, state.get("radii"), self, least_radii=self.widest * own_norms)
        own_arrays = OwnArrays(frozenset(np.flatnonzero(own_norms).tolist()))
        return survivors.with_note(own_arrays), {"radii": radii}

    def load(self, records: Arrays) -> Any:
        """Load and validate the last radii."""
        state = super().load(records)
        return self.finite(state, radii=(np.size(state.get("radii")),))


@dataclass(frozen=True)
class ArrayClipping(Stage):
    """Clip each array as `ArrayLimit` does, but with a factor in the range ``margins``. It runs before rules such as Krum."""

    margins: tuple[float, float] = (1.1, 2.0)
    small_model_margin: float = 20.0

    name: ClassVar[str] = "array-clipping"

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Compute and apply the clipping factor of each array. The state holds the clipping radii."""
        m = len(survivors.round_)
        if not survivors.expected(self.trim):
            return survivors, state
        norms = survivors.array_norms  # (m, arrays)
        rank, median = np.sort(norms, axis=0)[[-1 - survivors.attackers(self.trim), (m - 1) // 2]]
        spread = np.divide(rank, np.maximum(median, rank / 2), out=np.ones_like(rank), where=rank > 0)
        radii = rank * np.clip(np.square(spread), *self.margins)
        if is_small_model(survivors.round_.layout.shapes):
            radii = rank * self.small_model_margin
        survivors, radii = clip_arrays(survivors, radii, state.get("radii"), self)
        return survivors, {"radii": radii}

    def load(self, records: Arrays) -> Any:
        """Load and validate the clipping radii from a checkpoint."""
        state = super().load(records)
        return self.checked(state, radii=(np.size(state.get("radii")),))


@dataclass(frozen=True)
class CoordinateLimit(Stage):
    """Clip each coordinate to the majority's range, against attackers who match every norm and cosine.

    Let low and high be the (t + 1)-th smallest and largest values of a coordinate. Each node's value is clipped to

        [min(0, low - w), max(0, high + w)],  where w = (h - 1) max(|low|, |high|).

    Among non-IID nodes, an extreme value may be all that is known of a class. So h is the `Directions.dispersion`, which is
    1 for IID nodes. A coordinate that half of the nodes leave at zero is not clipped, and nor are the own arrays that
    `ArrayLimit` has admitted. The stage does nothing in a small model or under `RelaxedLimits`. Its only parameter is ``trim``.

    So the rare rows of an embedding are not clipped, whereas rare columns, as in a bag-of-words model, train more slowly. A
    small model is spared because it is often linear, and clipping single weights could ruin its fit.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp import Aggregator
    >>> from flwr_robustcomp.stages import CoordinateLimit
    >>> updates = np.ones((4, 20_000))
    >>> updates[0, 0] = -50  # it counts as 0
    >>> Aggregator(trim=1, filters=[CoordinateLimit()])(updates)[:2]
    array([0.75, 1.  ])
    """

    name: ClassVar[str] = "coordinate-limit"
    reads_directions: ClassVar[bool] = True

    def __call__(self, survivors: Survivors, state: Any) -> tuple[Survivors, Any]:
        """Choose the ranges, which the sum applies."""
        trim = survivors.attackers(self.trim, int(np.count_nonzero(survivors.weights)))
        if not trim or RelaxedLimits in survivors.notes or is_small_model(survivors.round_.layout.shapes):
            return survivors, state
        if survivors.directions is None:
            margin = 1.0
        else:
            margin = survivors.directions.dispersion
        rng = generator(survivors.context.seed, self.name, round_=survivors.round_.number)
        own_arrays = survivors.note(OwnArrays) or OwnArrays()
        clipping = Clipping(trim, margin, draw=int(rng.integers(1 << 16)), stage=self.name, exempt=own_arrays.indices)
        return replace(survivors, coordinate_clipping=clipping), state
