"""The estimate of its updates that a node and the server both keep (EF21), and how they tell that it is the same one.

A node sends what its update differs from the estimate by, compressed: C(x - g). Both sides then set g <- g + C(x - g). That is
sound only while both have the same g, and replies get lost, are refused, or come from a node that was restarted. So an estimate
is named by a digest of its bits. The server's message names the one that it has. The node goes on from that one, or from
nothing, and its reply repeats the name and says which. Nobody counts anything, and no loss has to be noticed.

A server may round estimates to half precision (`halved`). Their names begin with an "h", and a node then rounds, too. What
rounding changes is a part of the next difference, so errors do not add up.

Through an unbiased compressor a node mends only a part of what the estimate is off by (`mended`): many of them do not contract,
and would make x - g grow. That is DASHA.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Self

from flwr.app import Message
from pydantic import Field

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors import Compressor, Payload
from flwr_robustcomp.compressors.coding.values import values_in_bytes
from flwr_robustcomp.downlink.typed_record import TypedRecord
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.packing.spans import Span, decompress_spans

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["ESTIMATE", "Estimate", "halved", "mended", "moved"]

ESTIMATE = "robustcomp.estimate"
"""Name of the ConfigRecord, in messages and in replies, that names an estimate."""


class Estimate(TypedRecord):
    """Which estimate somebody means.

    Attributes
    ----------
    digest : str
        Hash of its bits, 16 hexadecimal digits; in half precision "h" and 15 of them. Empty where there is none, which counts
        as zeros.
    anew : bool
        In a reply: whether the node lacks that estimate, and has sent its whole update.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.protocol.ef21_estimate import Estimate
    >>> Estimate.of([torch.ones(2), torch.ones(3)]) == Estimate.of([torch.ones(5)])
    True
    """

    digest: Annotated[str, Field(max_length=16)] = ""
    anew: bool = False

    @property
    def half(self) -> bool:
        """Whether it is in half precision. A node that does not know such names finds no such estimate, and begins anew."""
        return self.digest.startswith("h")

    @classmethod
    def of(cls, parts: Sequence[Tensor] | None) -> Self:
        """Return the name of a vector, however it is divided; None stands for no vector."""
        if parts is None:
            return cls()
        digest = hashlib.blake2b(digest_size=8)
        for part in parts:
            digest.update(values_in_bytes(part))
        half = any(part.dtype == torch.bfloat16 for part in parts)
        return cls(digest=f"h{digest.hexdigest()[:15]}" if half else digest.hexdigest())

    @classmethod
    def told_by(cls, message: Message) -> Self | None:
        """Return what a foreign message names; None where it names nothing that can be read."""
        try:
            return cls.read(message.content.get(ESTIMATE))
        except WireError:
            return None


def moved(estimate: Tensor | None, payloads: Sequence[Payload], spans: Sequence[Span], dtype: torch.dtype) -> Tensor:
    """Return g + C(x - g), shape (d,), as a new vector: the same bits on both sides.

    The addition is elementwise, and a compressor with `exact_decode` unpacks to the same bits on every machine. An entry that
    would overflow stays at the largest number: a Byzantine client can add up to infinity, and a server could compute no round
    with that.
    """
    sent = decompress_spans(payloads, spans, dtype)
    if estimate is None:
        return sent
    largest = torch.finfo(dtype).max
    return torch.add(estimate, sent).clamp_(-largest, largest)


def halved(vector: Tensor) -> Tensor:
    """Return a finite vector, shape (d,), rounded to bfloat16: to the nearest number, and to the even one of two.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.protocol.ef21_estimate import halved
    >>> halved(torch.tensor([1.0, 1.003, 3.4e38])).tolist()
    [1.0, 1.0, 3.3895313892515355e+38]
    """
    if vector.dtype == torch.bfloat16:
        return vector
    largest = torch.finfo(torch.bfloat16).max
    bits = vector.clamp(-largest, largest).float().view(torch.int32)
    # In integers, for some processors' own instructions take the smallest numbers for zero.
    bits += ((bits >> 16) & 1) + 0x7FFF
    return (bits >> 16).to(torch.int16).view(torch.bfloat16)


def mended(compressor: Compressor, shape: Sequence[int]) -> float | None:
    """Return a in (0, 1], the share of an estimate's error that a node mends in a round.

    Parameters
    ----------
    compressor : Compressor
        Q.
    shape : sequence of int
        Of the array that goes through it.

    Returns
    -------
    float or None
        1 / (2 omega + 1) where Q is unbiased, as in DASHA (Tyurin and Richtarik 2023). 1 where it is not but contracts, as in
        EF21. None for all others: under them an estimate can go astray.

    Examples
    --------
    >>> from flwr_robustcomp import RandomK, Sign, TopK
    >>> from flwr_robustcomp.protocol.ef21_estimate import mended
    >>> mended(TopK(k=1), (10,)), mended(RandomK(k=1, unbiased=True), (10,)), mended(Sign(), (10,))
    (1.0, 0.05263157894736842, None)
    """
    if (omega := compressor.omega_of(shape)) is not None:
        return 1 / (2 * omega + 1)
    return 1.0 if compressor.contracts else None
