"""`Update`, a node's accepted reply, and the `Group` of nodes that train one model."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeVar

from torch import Tensor

from flwr_robustcomp.compressors import Compressor, Payload
from flwr_robustcomp.compressors.packing.padding import IdleSlices, Padding

Metrics = dict[str, int | float | list[int] | list[float]]

Form = TypeVar("Form", bound=Hashable)


@dataclass(frozen=True, slots=True)
class Update:
    """A client's training reply that passed screening, with its update still compressed.

    Attributes
    ----------
    message : Message
        The reply without the model and the reported norm. Its other records are not validated (see `further_arrays`).
        The defence never reads it.
    payloads : tuple of Payload
        The compressed update Q(x), one payload for the whole model or one per array.
    buffers : dict of str to Tensor
        The arrays that were sent uncompressed.
    reported_norm : float or None
        The reported ||x||_q, checked against the bounds that the payloads imply.
    metrics : dict
        The client's finite metrics. ``dropped`` names the others.
    delta : float or None
        The contraction factor that the client claims for its compression; only used in the report.
    weight : float
        The reported example count, or 0 if there is none.
    exact : dict of str to Tensor
        New values of normally compressed arrays that were sent exactly (`wire.exact`).
    tied : dict of str to str
        For each tied array, the earlier one that it equals.
    key : str
        The name of the model's ArrayRecord in the reply.
    padding : dict of str to Padding
        The slices of each array that the node returned as zeros, and left out of its update.
    zeros : dict of str to bytes
        The masks of the arrays that the node returned with scattered zeros (`wire.zeros`).
    model_bytes : int
        The bytes of the model's record, as it travelled.
    deflated : dict of str to int
        The bytes that lossless compression saved in the other ArrayRecords, by their names.
    choice : str
        The name of the model that the node trained, if it could choose (`wire.choice`).
    has_momentum : bool
        Whether the node says that its update is a moving average over rounds.
    is_step : bool
        Whether the payloads are the node's step. A research algorithm may send something else, such as a difference of steps.
    untouched : dict of str to IdleSlices
        The slices of each quantised array that training has not changed, or that only decay (`packing.padding`).
    """

    message: Any
    node_id: int
    payloads: tuple[Payload, ...]
    buffers: dict[str, Tensor]
    reported_norm: float | None
    metrics: Metrics
    delta: float | None = None
    dropped: tuple[str, ...] = ()
    weight: float = 0.0
    exact: dict[str, Tensor] = field(default_factory=dict)
    tied: dict[str, str] = field(default_factory=dict)
    key: str = "arrays"
    padding: dict[str, Padding] = field(default_factory=dict)
    zeros: dict[str, bytes] = field(default_factory=dict)
    model_bytes: int = 0
    deflated: dict[str, int] = field(default_factory=dict)
    choice: str = ""
    has_momentum: bool = False
    is_step: bool = True
    untouched: dict[str, IdleSlices] = field(default_factory=dict)


def common_to_most(forms: Sequence[AbstractSet[Form]]) -> set[Form]:
    """Return the elements that occur in more than half of the sets."""
    counts = Counter(form for reply_forms in forms for form in reply_forms)
    return {form for form, count in counts.items() if 2 * count > len(forms)}


class Group(NamedTuple):
    """The nodes that were sent one model, or have chosen it."""

    nodes: frozenset[int]
    model: Mapping[str, Tensor]


def combine_norms(norms: Sequence[float], order: float) -> float:
    """Return ||(x_1, ..., x_k)||_q from the norms of the parts."""
    if len(norms) == 1:
        return norms[0]
    if order == math.inf:
        return max(norms)
    return sum(norms) if order == 1 else math.hypot(*norms)  # not fsum, which raises where the sum overflows


def sort_norm(packed: Sequence[tuple[Compressor, Payload]], order: float, reported: float | None = None) -> float:
    """Return the norm, of ``order`` q, by which an update x is ranked for trimming (Ghosh et al. 2020).

    ``packed`` holds (Q, Q(x)) for each compressed vector. Without a ``reported`` ||x||_q, the result is ||Q(x)||_q (Algorithm
    2). With it, the result is the larger of the two. Algorithm 1 uses the report alone, which for honest clients is usually the
    larger.

    The report alone is unsafe, because the server averages Q(x) (`theory.conditions`). An attacker can choose the compressor's
    random draws: with `CrossPolytope` at d = 1000, Q(x) can be 15.8 times as long as the smallest report that is accepted.

    If a compressor discards the norm (the paper's C_normless), only the report counts: `Sign` always has the norm d^(1/q).
    """
    if reported is not None and not all(compressor.embeds_norm for compressor, _ in packed):
        return reported
    length = combine_norms([compressor.norm(payload, order) for compressor, payload in packed], order)
    return length if reported is None else max(reported, length)
