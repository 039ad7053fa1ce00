"""What a good reply to a training round brings."""

from __future__ import annotations

from dataclasses import dataclass, field

from flwr.app import Message
from torch import Tensor

from flwr_robustcomp.compressors import Payload
from flwr_robustcomp.strategies.replies.common import Metrics

__all__ = ["Update"]


@dataclass(frozen=True, slots=True)
class Update:
    """An accepted reply.

    Attributes
    ----------
    message : Message
        The reply without the model and a reported norm; what else it holds is foreign, and not looked at (`further_arrays`).
    node_id : int
        Its sender.
    payloads : tuple of Payload
        Q(x), one for each span.
    aside : dict of str to Tensor
        The arrays that travelled uncompressed.
    reported_norm : float or None
        ||x||_q as reported, within the bounds that the payloads allow.
    metrics : dict
        The client's own metrics, all finite.
    delta : float or None
        What the client says its compression achieved; for the report alone.
    dropped : tuple of str
        The client's metrics that are not finite.
    weight : float
        How many examples the client claims; 0 where it does not say.
    exact : dict of str to Tensor
        New values of compressed arrays that travelled exactly (`wire.exact`).
    tied : dict of str to str
        For each tied array, the earlier one that it equals.
    key : str
        Of the model's ArrayRecord in the reply.
    """

    message: Message
    node_id: int
    payloads: tuple[Payload, ...]
    aside: dict[str, Tensor]
    reported_norm: float | None
    metrics: Metrics
    delta: float | None = None
    dropped: tuple[str, ...] = ()
    weight: float = 0.0
    exact: dict[str, Tensor] = field(default_factory=dict)
    tied: dict[str, str] = field(default_factory=dict)
    key: str = "arrays"
