"""The EF21 estimate g of a node's updates, which node and server both keep, and the digest that keeps them in sync.

For update x and compressor C, a node sends C(x - g), and both sides set g <- g + C(x - g). This needs the same g on both sides,
but replies get lost or rejected and nodes restart. So the server sends the digest (hash) of its g. The node continues from that
g if it has it, and else from zero. Its reply repeats the digest and flags a restart from zero. Lost replies need no detection.

A server may round estimates to bfloat16 (`halved`). Their digests then begin with "h", and the node rounds too. The rounding
error becomes part of the next difference, so it does not accumulate.

With an unbiased compressor a node corrects only a fraction of the estimate's error (`mended`), as in DASHA: many such
compressors are not contractions, and would make x - g grow.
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
from flwr_robustcomp.compressors.packing.packing import Span, decompress_spans
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.wire.offer import RESEARCH_RECORD
from flwr_robustcomp.wire.typed_record import TypedRecord

if TYPE_CHECKING:
    from torch import Tensor


ESTIMATE = RESEARCH_RECORD
"""Name of the ConfigRecord, in requests and replies, that holds the digest of an EF21 estimate."""


class Estimate(TypedRecord):
    """The record that identifies an EF21 estimate by its digest, in a request or a reply.

    Attributes
    ----------
    digest : str
        16 hexadecimal digits of the estimate's hash; "h" and 15 digits for bfloat16. Empty for no estimate, which means zeros.
    anew : bool
        In a reply: whether the node lacked the server's estimate, and so compressed its update instead of the difference.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.wire.ef21 import Estimate
    >>> Estimate.of([torch.ones(2), torch.ones(3)]) == Estimate.of([torch.ones(5)])
    True
    """

    digest: Annotated[str, Field(max_length=16)] = ""
    anew: bool = False

    @property
    def half(self) -> bool:
        """Whether the EF21 estimate is rounded to bfloat16."""
        return self.digest.startswith("h")

    @classmethod
    def of(cls, parts: Sequence[Tensor] | None) -> Self:
        """Hash an EF21 estimate, given as consecutive pieces split anywhere; None (all zeros) gives the empty digest."""
        if parts is None:
            return cls()
        digest = hashlib.blake2b(digest_size=8)
        for part in parts:
            digest.update(values_in_bytes(part))
        half = any(part.dtype == torch.bfloat16 for part in parts)
        return cls(digest=f"h{digest.hexdigest()[:15]}" if half else digest.hexdigest())

    @classmethod
    def told_by(cls, message: Message) -> Self | None:
        """Read the digest of the EF21 estimate from a peer's message; None if it is missing or malformed."""
        try:
            return cls.read(message.content.get(ESTIMATE))
        except WireError:
            return None


def moved(estimate: Tensor | None, payloads: Sequence[Payload], spans: Sequence[Span], dtype: torch.dtype) -> Tensor:
    """Return the next EF21 estimate g + C(x - g), shape (d,), as a new vector with the same bits on node and server.

    ``estimate`` is g, or None for zeros. ``payloads`` hold C(x - g), the compressed difference between the update x and g, one
    for each slice in ``spans``. The bits agree because the addition is elementwise, and a compressor with `exact_decode`
    decodes identically on every machine. Entries are clamped to the finite range, because a Byzantine client could otherwise
    drive them to infinity and break every later round.
    """
    sent = decompress_spans(payloads, spans, dtype)
    if estimate is None:
        return sent
    largest = torch.finfo(dtype).max
    return torch.add(estimate, sent).clamp_(-largest, largest)


def halved(vector: Tensor) -> Tensor:
    """Round a finite vector, shape (d,), to the nearest bfloat16, with ties to even and without overflow.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.wire.ef21 import halved
    >>> halved(torch.tensor([1.0, 1.003, 3.4e38])).tolist()
    [1.0, 1.0, 3.3895313892515355e+38]
    """
    if vector.dtype == torch.bfloat16:
        return vector
    largest = torch.finfo(torch.bfloat16).max
    bits = vector.clamp(-largest, largest).float().view(torch.int32)
    # Round in integers, because some processors' bfloat16 instructions flush subnormals to zero.
    bits += ((bits >> 16) & 1) + 0x7FFF
    return (bits >> 16).to(torch.int16).view(torch.bfloat16)


def mended(compressor: Compressor, shape: Sequence[int]) -> float | None:
    """Return the fraction a in (0, 1] of the EF21 estimate's error that a node corrects per round, for an array of this shape.

    It is 1 / (2 omega + 1) for an unbiased compressor of relative variance omega, as in DASHA (Tyurin and Richtarik 2023). It
    is 1 for a biased contraction, as in EF21, and None for all other compressors, under which the estimate can diverge.

    Examples
    --------
    >>> from flwr_robustcomp import RandomK, Sign, TopK
    >>> from flwr_robustcomp.wire.ef21 import mended
    >>> mended(TopK(k=1), (10,)), mended(RandomK(k=1, unbiased=True), (10,)), mended(Sign(), (10,))
    (1.0, 0.05263157894736842, None)
    """
    if (omega := compressor.omega_of(shape)) is not None:
        return 1 / (2 * omega + 1)
    return 1.0 if compressor.contracts else None
