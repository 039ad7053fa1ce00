"""The `Move` of each update that enters a round's step, for `ChangeWatch`."""

from __future__ import annotations

import math
from collections.abc import Container, Mapping, Sequence

import numpy as np

from flwr_robustcomp.compressors.arraywise.folding import can_fold
from flwr_robustcomp.compressors.ops.count_sketch import CountSketch
from flwr_robustcomp.compressors.ops.hadamard import MAX_BLOCK
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.strategies.core.packed_updates import PackedUpdates, draw_blocks
from flwr_robustcomp.strategies.core.round import Round
from flwr_robustcomp.strategies.monitoring.symptoms import Move

__all__ = ["measure_moves"]

_HEAVY = 1 / 4
"""A direction takes decoding, so a node's is first sketched when it has more than this share of the step."""

_SKETCHED = 1024
"""A sketch has so many numbers, which give a cosine to about 0.03."""


def measure_moves(
    round_: Round, norms: Mapping[int, float], weights: Sequence[float], followed: Container[int]
) -> dict[int, Move]:
    """Return the moves by node id, with sketches for the heavy and the ``followed`` nodes. A dropped update has none."""
    inflations = zip(round_.nodes, round_.inflations.tolist(), strict=True)
    norms = {node: norms.get(node, 0.0) / inflation for node, inflation in inflations}
    pulls = {node: weight * norms[node] for node, weight in zip(round_.nodes, weights, strict=True)}
    pulls = {node: pull for node, pull in pulls.items() if 0 < pull < math.inf}
    heavy_pull = _HEAVY * sum(pulls.values())
    sketched = [node for node, pull in pulls.items() if pull > heavy_pull or node in followed]
    sketches = _sketch_directions(round_, sketched) if sketched else {}
    return {node: Move(norms[node], pull, sketches.get(node, ())) for node, pull in pulls.items()}


@np.errstate(all="ignore")  # an update that overflows as it is decoded gets zeros
def _sketch_directions(round_: Round, nodes: Sequence[int]) -> dict[int, tuple[int, ...]]:
    """Return count sketches of some nodes' directions, in int8. All rounds sample and sketch a model's coordinates alike.

    Folded coordinates change their meaning, so a run below one bit reads only the arrays that never fold.
    """
    layout = round_.layout
    arrays = len(layout.shapes)
    payloads = {update.node_id: update.payloads for update in round_.updates}
    updates = PackedUpdates(layout, round_.spans, [payloads[node] for node in nodes], np.ones((len(nodes), arrays)))
    never_folds = np.array([round_.packing.folds == 1 or not can_fold(shape) for shape in layout.shapes])
    if not never_folds.any():
        return {}
    strata = draw_blocks(round_.folding.folded_shapes, never_folds, MAX_BLOCK, generator(0, "directions"), 1)
    scales = [math.sqrt(stratum.weight) for stratum in strata for _ in stratum.ranges]
    rows = np.hstack([scale * values for scale, values in zip(scales, updates.decoded(strata), strict=True)])
    sketch = CountSketch(rows.shape[1], _SKETCHED, 0)
    sketches = np.array([sketch(row) for row in rows])
    levels = np.nan_to_num(127 * sketches / np.abs(sketches).max(axis=1, keepdims=True)).round().astype(np.int8)
    return {node: tuple(row.tolist()) for node, row in zip(nodes, levels, strict=True)}
