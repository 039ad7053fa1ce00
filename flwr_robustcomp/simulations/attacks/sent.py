"""Decoding a client's reply for the adversary, and overwriting its update with a crafted one."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Self

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Message
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.clients.node import only_arrays
from flwr_robustcomp.clients.update import Reply, dense_update, packed_names, packed_payloads, packed_update, with_update
from flwr_robustcomp.compressors import Arraywise, Compressor, Payload
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.payload import working_dtype
from flwr_robustcomp.defence.update import combine_norms, sort_norm
from flwr_robustcomp.wire.flower import private_copy, with_content
from flwr_robustcomp.wire.protocol.ef21_estimate import ESTIMATE, Estimate

__all__ = ["Form", "Sent", "read_sent", "updates_of"]


@dataclass(frozen=True)
class Form:
    """The global model and the server's settings, which the adversary needs to decode and rewrite a client's reply.

    Attributes
    ----------
    layout : Layout
        The positions of the model's arrays in the flat update.
    model : dict of str to Tensor
        The global model w_t that the node trained from.
    reply : {"weights", "update"}
        Whether an uncompressed reply holds the new weights or the update.
    norm_order : float
        The p of the lp norm by which the server ranks the decompressed update if the reply reports no norm.
    liar : bool
        True for the arbitrary adversary, which may report any norm that the server accepts. False for the restricted adversary,
        which must report the norm of the compressor's input.
    """

    layout: Layout
    model: dict[str, Tensor]
    reply: Reply
    norm_order: float
    liar: bool

    def sorted_by(self, x: Tensor, sent: Sent, payloads: Sequence[Payload]) -> float:
        """Return the norm by which the server would rank a crafted update x for trimming.

        ``payloads`` is x after compression, or empty without it. ``sent`` is the reply whose update x would replace.
        """
        if not payloads:
            return vector_norm(x, self.norm_order)
        if sent.base is not None:
            return vector_norm(sent.unpacked(payloads), self.norm_order)
        if sent.reported is None:
            return sort_norm(sent.fresh(payloads), self.norm_order)
        return sort_norm(sent.fresh(payloads), sent.reported, self.told(x, sent, payloads))

    def told(self, x: Tensor, sent: Sent, payloads: Sequence[Payload]) -> float:
        """Return the norm for the adversary to report in the reply ``sent``, given its update x, compressed to ``payloads``.

        That is the true norm of x or, if the adversary may lie, the smallest that the server accepts for these payloads. It is
        not simply ||Q(x)||: an unbiased compressor can lengthen x, and the server would reject that norm as impossible.
        """
        order = float(sent.reported or self.norm_order)
        if not self.liar:
            return vector_norm(x, order)
        return combine_norms([c.norm_bounds(p, order)[0] for c, p in sent.fresh(payloads)], order)


@dataclass(frozen=True)
class Sent:
    """A client's reply, with its update decoded for the adversary.

    Attributes
    ----------
    message : Message
        The reply itself.
    dense : Tensor, shape (d,), or None
        The update, unless it is what the payloads decode to.
    norm : float
        The norm by which the server ranks the update for trimming.
    reported : float or None
        The p of the lp norm that the reply reports; None if it reports none.
    names : tuple of str
        The names of the compressed Arrays; empty for an uncompressed reply.
    packed : tuple of (Compressor, Payload)
        The compressor and payload of each of these Arrays.
    base : Tensor, shape (d,), or None
        The server's EF21 estimate of this node's update. The payload is then the difference from it (`protocol.ef21_estimate`).
    named : Estimate or None
        The identifier of that estimate.
    """

    message: Message
    dense: Tensor | None
    norm: float
    reported: float | None
    names: tuple[str, ...]
    packed: tuple[tuple[Compressor, Payload], ...]
    base: Tensor | None = None
    named: Estimate | None = None

    @functools.cached_property
    def x(self) -> Tensor:
        """The decompressed update, shape (d,), in working precision."""
        return packed_update(self.packed) if self.dense is None else self.dense

    def on_estimate(self, base: Tensor | None, named: Estimate | None, order: float) -> Self:
        """Return a copy of this reply that holds the node's full update, rather than its EF21 difference.

        Under EF21 a node sends its update minus the server's estimate ``base``, shape (d,). ``named`` is that estimate's id;
        ``base`` is added back only if the reply carries the same id. The norm is recomputed as the lp norm with p = ``order``.
        If ``base`` or ``named`` is None, return self.
        """
        if base is None or named is None:
            return self
        x = self.x + base if Estimate.told_by(self.message) == named else self.x
        return replace(self, dense=x, norm=vector_norm(x, order), base=base, named=named)

    def compress(self, x: Tensor, rng: np.random.Generator) -> list[Payload]:
        """Compress x, shape (d,), with this reply's compressors; return no payloads if the reply is uncompressed."""
        if not self.packed:
            return []
        x = x if self.base is None else x - self.base
        pieces = torch.split(x, [payload.size for _, payload in self.packed])
        return [
            compressor.compress(piece.to(old.dtype).reshape(old.shape), rng)
            for (compressor, old), piece in zip(self.packed, pieces, strict=True)
        ]

    def fresh(self, payloads: Sequence[Payload]) -> list[tuple[Compressor, Payload]]:
        """Pair each of the new ``payloads`` with the compressor that this reply uses for the same array."""
        return [(compressor, payload) for (compressor, _), payload in zip(self.packed, payloads, strict=True)]

    def decoded(self, x: Tensor, rng: np.random.Generator) -> Tensor:
        """Return x, shape (d,), after a round trip through this reply's compressors; x itself if there are none."""
        return self.unpacked(self.compress(x, rng)).to(x.dtype) if self.packed else x

    def sketch(self, x: Tensor) -> Tensor:
        """Return `Folding.sketch` of x, shape (d,), in this reply's subspace; x itself unless the reply is folded."""
        for compressor, payload in self.packed:
            if isinstance(compressor, Arraywise) and compressor.folds > 1:
                return torch.from_numpy(compressor.form(payload).folding.sketch(x.numpy()))
        return x

    def unpacked(self, payloads: Sequence[Payload]) -> Tensor:
        """Decompress ``payloads`` into a flat update, (d,). Under EF21, add the server's estimate of the node's update."""
        x = packed_update(self.fresh(payloads))
        return x if self.base is None else x + self.base

    def copy(self) -> Self:
        """Return this reply with a message of its own, which may be overwritten or used up."""
        return replace(self, message=with_content(self.message, private_copy(self.message.content)))

    def compresses_like(self, other: Sent) -> bool:
        """Whether `compress` gives the same payloads for this reply as for another, whatever the generators."""
        forms = [[(compressor, payload.shape, payload.dtype) for compressor, payload in sent.packed] for sent in (self, other)]
        is_random = any(compressor.randomized for compressor, _ in self.packed)
        return self.base is other.base and not is_random and forms[0] == forms[1]

    def overwrite(self, x: Tensor, payloads: Sequence[Payload], form: Form) -> None:
        """Replace the reply's update by x, which `compress` has turned into ``payloads``. Metrics and buffers stay."""
        key, arrays = only_arrays(self.message.content, "the reply")
        if not self.packed:
            _, buffers = dense_update(form.layout, form.model, arrays, form.reply)
            self.message.content[key] = with_update(form.layout, form.model, x, buffers, form.reply)
            return
        fresh = {
            name: wire.pack(payload, compressor)
            for name, (compressor, _), payload in zip(self.names, self.packed, payloads, strict=True)
        }
        if self.named is not None:
            self.message.content[ESTIMATE] = self.named.record()
        self.message.content[key] = ArrayRecord({name: fresh.get(name, array) for name, array in arrays.items()})
        if self.reported is not None:
            norm = form.told(x, self, payloads)
            self.message.content[wire.NORM_RECORD] = ConfigRecord({wire.norm_key(self.reported): norm})


def updates_of(replies: Sequence[Sent]) -> Tensor:
    """Return the decompressed updates of k replies, shape (k, d)."""
    first = replies[0]
    if len(first.packed) == 1 and all(sent.dense is None and sent.compresses_like(first) for sent in replies):
        ((compressor, payload),) = first.packed
        return compressor.decompress_rows([sent.packed[0][1] for sent in replies]).to(working_dtype(payload.dtype))
    return torch.stack([sent.x for sent in replies])


def read_sent(message: Message, form: Form) -> Sent:
    """Return a node's reply with its payloads and norm; raise `ValueError` if it holds no update of the model."""
    _, arrays = only_arrays(message.content, "the reply")
    names = tuple(packed_names(arrays, form.layout))
    if not names:
        x, _ = dense_update(form.layout, form.model, arrays, form.reply)
        return Sent(message, x, vector_norm(x, form.norm_order), None, (), ())
    packed = packed_payloads(arrays, names, form.layout)
    record = message.content.get(wire.NORM_RECORD)
    if isinstance(record, ConfigRecord) and len(record) == 1:
        ((name, value),) = record.items()
        if name.startswith("norm-") and isinstance(value, int | float) and math.isfinite(value):
            order = float(name.removeprefix("norm-"))
            return Sent(message, None, sort_norm(packed, order, float(value)), order, names, tuple(packed))
    return Sent(message, None, sort_norm(packed, form.norm_order), None, names, tuple(packed))
