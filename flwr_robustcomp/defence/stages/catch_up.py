"""`CatchUp`, the default stage that regains by momentum the pace that strict limits cost."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

import numpy as np

from flwr_robustcomp.compressors.arraywise.folding import Folding
from flwr_robustcomp.compressors.by_array import ArraySum
from flwr_robustcomp.compressors.coding.masks import Floats
from flwr_robustcomp.compressors.coding.values import as_numpy
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.defence.measurements import Notice
from flwr_robustcomp.defence.round import Round
from flwr_robustcomp.defence.stage import Arrays, Stage, ids_from_bytes, ids_to_bytes, tuned
from flwr_robustcomp.defence.summation import clipped_sum, with_momentum
from flwr_robustcomp.defence.sums import SumByArray
from flwr_robustcomp.defence.survivors import Directions, RunContext, Survivors
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.similarity import EarlyMean

_ROUNDING = 0.1
"""The share of a step by which rounding the model, to half precision or for a download, may miss its end."""

_EARLY_MARGIN = 3.0
"""Updates agree most in the first round. So nodes below this multiple of ``cancelling`` there cancel from the start."""

_BUILDING_UP = 1.35
"""A momentum beta that starts from zero makes a node's second update about 1 + beta times as long as the first."""


class _Step(NamedTuple):
    vector: SumByArray
    end: float  # its inner product with the model that it leads to
    progress: float  # the sum of each mean's inner product with the step before, less half of the first step's square
    opposed: int = 0  # how many means in a row have pointed against the step before


_FirstNorms = tuple[Mapping[int, float], Mapping[int, float]]
"""The norm of each node's first update, and that of its second."""


class _State(NamedTuple):
    skew: EarlyMean = EarlyMean()
    last: _Step | None = None
    first_norms: _FirstNorms = ({}, {})


@dataclass(frozen=True)
class CatchUp(Stage):
    """Regain by momentum the pace that the limits cost non-IID nodes and large nodes. That gives attackers no larger share.

    The *lag* is the (t + 1)-th largest size or norm over the median, whichever ratio is smaller. It is squared if nodes are
    sampled, because a sample seldom holds enough large nodes to vouch for each other. The *shortfall* is how many times
    less a new site on a trained model counts than its size says, although it has regained all the weight that it may. Both are
    at most ``most_lag``. With L the larger of the two, and h the `Directions.dispersion`,

        step = max(sqrt(L), L / gain) mean + (1 - 1 / gain) (the last step),  where gain = max(h, lag^exponent, shortfall).

    Momentum makes up for updates that cancel. Where they agree, it can send a GAN in circles. So with c the round's median
    `Cosines.support`, the gain is at most L^exponent cancelling / c, though never below 1. That limit does not apply if even
    the first round's `Directions.agreement` was low, as where the nodes hold different classes.

    Equal IID nodes get the plain mean. The mean is stretched, because high momentum takes many rounds to build up. The step
    is at most the lag times the longest clipped update.

    There is no momentum:

    - until later rounds have continued the first step by half of its length, which they do not after an exact local solver;
    - from the second mean in a row that opposes the last step, because the model has passed the optimum. One may do so by
      chance, and among sampled nodes two. This is the restart of O'Donoghue and Candes (2015), with that patience;
    - if the nodes keep a momentum across rounds, because the two together oscillate. Most of them then say so, as
      `ClientMomentum` does, or the norms' upper quartile grows by over a third from their first updates to their second, in
      whatever rounds these come. The mean is still stretched. A warm-up of the learning rate looks the same;
    - under a server optimiser, or if the model is not where the last step led, because the app's code takes its own steps;
    - in a model with running statistics, which attackers could leave behind the weights;
    - in asynchronous rounds, or if the nodes replace arrays, as under SCAFFOLD.

    Attackers can switch the momentum off, or raise it within the bound on the step.

    Parameters
    ----------
    exponent : float
        How fast the momentum grows with the lag.
    most_lag : float
        The largest lag that counts.
    cancelling : float
        The cosine below which updates count as cancelling. A GAN's stay above the default. At 100, any updates do.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp import Aggregator
    >>> from flwr_robustcomp.stages import CatchUp, NormLimit
    >>> updates = np.array([[1.0], [1.0], [1.0], [2.0], [2.0]])  # the large nodes take longer steps
    >>> aggregate = Aggregator(trim=1, filters=[NormLimit(), CatchUp()])
    >>> [round(aggregate(updates, sizes=[10, 10, 10, 20, 20]).item(), 1) for _ in range(3)]
    [1.6, 3.1, 3.1]
    """

    exponent: float = tuned(3.0, least=0)
    most_lag: float = tuned(2.5, least=1)
    cancelling: float = tuned(0.1, least=0)

    name: ClassVar[str] = "catch-up"
    reads_directions: ClassVar[bool] = True
    runs_last: ClassVar[bool] = True

    def __call__(self, survivors: Survivors, state: _State) -> tuple[Survivors, _State]:
        """Lengthen the step. The state holds the skew, and the last step while the gain can be above 1."""
        round_ = survivors.round_
        last = _last_step(state, round_.layout)
        state = state._replace(last=None)
        if survivors.directions is None or not survivors.context.plain_steps or round_.has_statistics:
            return survivors, state
        state = state._replace(first_norms=_with_round(state.first_norms, survivors))
        round_skew = _skew(survivors, survivors.expected(self.trim))
        state = state._replace(skew=state.skew.after(min(round_skew, self.most_lag)))
        lag = state.skew.value
        if survivors.context.sampled:
            lag = min(lag**2, self.most_lag)
        shortfall = min(_shortfall(survivors), self.most_lag)
        wanted_gain = max(survivors.directions.dispersion, lag**self.exponent, shortfall)
        if wanted_gain <= 1 or not survivors.weights.any():
            return survivors, state
        lost_pace = max(lag, shortfall)
        gain = float(np.clip(lost_pace**self.exponent * self._cancellation(survivors.directions), 1, wanted_gain))
        if _nodes_have_momentum(round_, state.first_norms):
            gain = 1.0

        layout = round_.layout
        mean = clipped_sum(survivors).by_array(layout.shapes)
        opposed = 0
        if last is None:
            progress = -_square(mean) / 2
        else:
            along_last = _dot(mean, last.vector, round_.folding)
            progress = last.progress + along_last
            if along_last < 0:
                opposed = last.opposed + 1
            overshot = opposed > (2 if survivors.context.sampled else 1)
            if progress > 0 and not overshot and _was_taken(last, survivors):
                stretch = max(math.sqrt(lost_pace), lost_pace / gain)
                radius = min(lag * _longest_update(survivors), survivors.limit)
                momentum = _momentum(round_, mean, last.vector, of_mean=stretch - 1, of_last=1 - 1 / gain)
                _shorten(momentum, _share_within(radius, mean, momentum, round_.folding))
                survivors = with_momentum(survivors, momentum)

        step = SumByArray([array.lasting() for array in clipped_sum(survivors).by_array(layout.shapes).arrays])
        end = _position(round_, step) - survivors.context.step_size * _square(step)
        if not math.isfinite(end + progress):
            return survivors, state
        return survivors, state._replace(last=_Step(step, end, progress, opposed))

    def _cancellation(self, directions: Directions) -> float:
        """Return a factor that is above 1 if the round's updates cancel. Their cosines tell that for any number of nodes."""
        support = float(np.median(directions.cosines.support))
        if support <= 0 or directions.agreement < _EARLY_MARGIN * self.cancelling:
            return math.inf
        return self.cancelling / support

    def round_notices(self, survivors: Survivors) -> Iterable[Notice]:
        """Say when the momentum begins."""
        if survivors.momentum_by_array is None:
            return ()
        text = "catch-up begins to add momentum, because updates cancel or nodes differ in size. Early rounds can overshoot"
        return [Notice("momentum", text, logging.INFO)]

    def norm_bound(self, bound: float, context: RunContext) -> float:
        """Return the bound times the largest lag, if there can be momentum and a lag."""
        if context.plain_steps and context.caps_sizes:
            return bound * self.most_lag
        return bound

    def save(self, state: _State) -> Arrays:
        """Serialise the skew, the first norms and the last step for a checkpoint."""
        arrays: dict[str, object] = {"skew": state.skew}
        for name, norms in zip(("first", "second"), state.first_norms, strict=True):
            arrays |= {f"{name}_nodes": ids_to_bytes(norms), f"{name}_norms": np.array([*norms.values()], float)}
        if state.last is not None:
            arrays |= {**state.last._asdict(), "vector": state.last.vector.dense().numpy()}
        return super().save(arrays)

    def load(self, records: Arrays) -> _State:
        """Load and validate the state from a checkpoint; return the initial state if there is none."""
        state = super().load(records)
        if not state:
            return _State()
        first_norms = self._take_norms(state, "first"), self._take_norms(state, "second")
        if "vector" not in state:
            return _State(EarlyMean(*self.finite(state, skew=(3,))["skew"].tolist()), None, first_norms)
        self.finite(state, signed=_Step._fields, skew=(3,), vector=(state["vector"].size,), end=(), progress=(), opposed=())
        vector = SumByArray.of(state["vector"], (state["vector"].shape,))
        last = _Step(vector, float(state["end"]), float(state["progress"]), int(state["opposed"]))
        return _State(EarlyMean(*state["skew"].tolist()), last, first_norms)

    def _take_norms(self, state: dict[str, Any], name: str) -> dict[int, float]:
        """Remove some nodes' norms from a loaded state, and validate them."""
        nodes = state.pop(f"{name}_nodes", ids_to_bytes([]))
        norms = state.pop(f"{name}_norms", np.zeros(0))
        self.finite({"nodes": nodes, "norms": norms}, nodes=(norms.size, 8), norms=(norms.size,))
        return dict(zip(ids_from_bytes(nodes), norms.tolist(), strict=True))


def _with_round(first_norms: _FirstNorms, survivors: Survivors) -> _FirstNorms:
    """Add the norms of a round's updates that are their node's first or second."""
    firsts, seconds = first_norms
    norms = survivors.by_node(survivors.full_lengths / survivors.round_.inflations)
    returning = {node: norm for node, norm in norms.items() if node in firsts}
    return {**norms, **firsts}, {**returning, **seconds}


def _nodes_have_momentum(round_: Round, first_norms: _FirstNorms) -> bool:
    """Whether most nodes declare a momentum, or one has built up over their first two updates."""
    declaring = sum(update.has_momentum for update in round_.updates)
    if 2 * declaring > len(round_):
        return True
    firsts, seconds = first_norms
    pairs = [(norm, seconds[node]) for node, norm in firsts.items() if node in seconds]
    if not pairs:
        return False
    # The median can grow without momentum, because the first step serves the nodes with the longest updates.
    first, second = np.quantile(pairs, 0.75, axis=0)
    return bool(second > _BUILDING_UP * first > 0)


def _skew(survivors: Survivors, trim: int) -> float:
    """Return the (trim + 1)-th largest value over the median, of the reported sizes or of the norms, whichever is smaller.

    So attackers cannot raise it above 1 if the honest nodes have equal sizes, or equal norms.
    """
    if not survivors.context.caps_sizes or survivors.updates.believed.all():
        return 1.0

    def ratio(values: Matrix) -> float:
        median = float(np.median(values))
        if median > 0:
            return float(np.sort(values)[-1 - trim]) / median
        return 1.0

    sizes = np.array([update.weight for update in survivors.round_.updates], float)
    return min(ratio(sizes), ratio(survivors.updates.norms))


def _shortfall(survivors: Survivors) -> float:
    if survivors.directions is None or not survivors.directions.settled:
        return 1.0
    has_gained = np.array([survivors.credits.get(node, 1.0) > 1 for node in survivors.round_.nodes])
    behind = has_gained & (survivors.stage_shares.round(6) < 1) & (survivors.weights > 0)
    sizes = survivors.updates.sizes
    return float(np.max(sizes[behind] / sizes.sum() / survivors.weights[behind], initial=1.0))


def _last_step(state: _State, layout: Layout) -> _Step | None:
    """Return the last step in the model's arrays, unless that has changed its size. A checkpoint has it as one array."""
    last = state.last
    if last is None:
        return None
    sizes = [array.size for array in last.vector.arrays]
    if sizes == [slot.stop - slot.start for slot in layout.compressed]:
        return last
    if sum(sizes) != layout.dim:
        return None
    return last._replace(vector=SumByArray.of(last.vector.dense().numpy(), layout.shapes))


def _momentum(round_: Round, mean: SumByArray, last: SumByArray, *, of_mean: float, of_last: float) -> SumByArray:
    """Return the sum of a multiple of the mean and one of the last step, in the round's subspace."""
    folding = round_.folding
    arrays = []
    for number, (mean_array, last_array) in enumerate(zip(mean.arrays, last.arrays, strict=True)):
        folded_mean = mean_array.within(folding, number)
        momentum = of_last * folding.carry(last_array.entries, number, folded_mean) + of_mean * folded_mean
        momentum[folded_mean == 0] = 0  # frozen weights stay
        arrays.append(ArraySum(folding, number, round_.layout.dtype_name).hold(momentum))
    return SumByArray(arrays)


def _shorten(vector: SumByArray, share: float) -> None:
    for array in vector.arrays:
        array.hold(share * array.folded)


def _was_taken(step: _Step, survivors: Survivors) -> bool:
    miss = abs(_position(survivors.round_, step.vector) - step.end)
    return miss <= _ROUNDING * survivors.context.step_size * _square(step.vector)


def _position(round_: Round, direction: SumByArray) -> float:
    """Return the model's inner product with a direction, without arrays that hold infinities, such as masks."""
    model = (as_numpy(round_.model[slot.name]).ravel() for slot in round_.layout.compressed)
    products = map(_product, model, (array.entries for array in direction.arrays))
    return sum(filter(math.isfinite, products))


def _longest_update(survivors: Survivors) -> float:
    return float(np.hypot.reduce(survivors.array_norms[survivors.weights > 0], axis=1).max())


def _share_within(radius: float, mean: SumByArray, momentum: SumByArray, folding: Folding) -> float:
    """Return the largest s in [0, 1] with ||mean + s momentum|| <= radius; 0 if the mean is already longer."""
    length = momentum.norm
    room = radius * radius - _square(mean)
    if not (room > 0 and length > 0):
        return 0.0
    along = _dot(mean, momentum, folding) / length
    return min(1.0, (math.sqrt(along * along + room) - along) / length)


def _dot(first: SumByArray, second: SumByArray, folding: Folding) -> float:
    """Return the inner product of two vectors, of which one lies in the subspace of the ``folding``."""
    pairs = enumerate(zip(first.arrays, second.arrays, strict=True))
    return sum(_product(one.within(folding, number), other.within(folding, number)) for number, (one, other) in pairs)


def _square(vector: SumByArray) -> float:
    norm = vector.norm
    return norm * norm


def _product(first: Floats, second: Floats) -> float:
    return float(np.einsum("i,i", first, second, dtype=np.float64))
