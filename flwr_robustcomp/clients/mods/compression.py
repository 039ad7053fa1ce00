"""The client mod that turns the arrays from a training function into a reply with a compressed update."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message
from flwr.clientapp.typing import ClientAppCallable

from flwr_robustcomp import wire
from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.clients import research
from flwr_robustcomp.clients.exchange import Exchange, TrainingMod
from flwr_robustcomp.clients.mods.flower_privacy import check_local_noise, check_mod_order, within_clip
from flwr_robustcomp.clients.node import clipping_norm, is_training, partition_of, round_of, seed_of
from flwr_robustcomp.clients.state.residual import Residual, feedback_helps
from flwr_robustcomp.clients.trained import Trained
from flwr_robustcomp.clients.update import (
    Reply,
    check_names,
)
from flwr_robustcomp.clients.uplink import MemoryLoader, Sender, Uplink, compress_updates
from flwr_robustcomp.compressors import Arraywise, Choice, Compressor
from flwr_robustcomp.compressors.packing import RARELY_SAMPLED, Granularity, Packing
from flwr_robustcomp.compressors.packing.packing import Span
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.ops.norms import NORM_ORDERS
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.wire import offer
from flwr_robustcomp.wire.flower import with_content
from flwr_robustcomp.wire.flower.containers import config_of, content_of, records_in
from flwr_robustcomp.wire.flower.size_mod import count_packed_arrays
from flwr_robustcomp.wire.npy import record_of
from flwr_robustcomp.wire.old_api_records import SECAGG_CONFIG, SECAGG_REFUSED

if TYPE_CHECKING:
    from torch import Tensor


count_packed_arrays()  # on import, because Flower's mod sees the first message before ours does

_OUR_KEYS = {RARELY_SAMPLED, offer.BITS, offer.FOLDS, offer.READS, wire.release.KEY}
"""The keys that this package's server may add to the app's config, and that the mod hides from the app."""

_OFFERED: OneSlot[Packing] = OneSlot()
"""The packing that the last request has asked for. All nodes of a round get the same offer."""


class CompressionMod(TrainingMod):
    """A client mod that compresses the update in a training reply; it works with any ``@app.train()`` unchanged.

    Parameters
    ----------
    compressor, granularity, uncompressed
        Those of `Packing`, equal to the server's; or a `Packing` as ``compressor``.
    error_feedback : bool, optional
        Keep the compression error in `Context.state` and add it to the next update (Algorithm 3); False gives the paper's
        Algorithms 1 and 2. None enables it where it is known to help (`feedback_helps`), and lets a server that samples few
        nodes choose the unbiased scale of `Drive` (`uplink`). A research algorithm on the server may ask for another memory
        in place of the residual.
    reply : {"weights", "update"}
        Whether the training function returns new weights w_local, giving the update x = w_t - w_local, or x itself.
    report_norm : {1, 2, inf}, optional
        Also send this norm of the vector before compression; Algorithm 1 sorts by it.
    seed : int, optional
        Seed of randomized compressors; by default the run config's ``seed``, else 0.
    report_delta : bool
        Also send the metric ``robustcomp.delta`` = 1 - ||Q(p) - p||^2 / ||p||^2, this round's compression quality, adding a
        MetricRecord if needed. Strategies report the median. Without error feedback it costs one extra decompression.
    key : str, optional
        The key of the model's ArrayRecord in the request and the reply, if it is ambiguous (`model_keys`).
    partial : bool
        Whether a reply may omit arrays, as when a client keeps its last layers local. Omitted arrays count as unchanged, and
        their residual is held back until they are sent again.

    Raises
    ------
    ConfigurationError
        At construction for a bad parameter; in a round if the reply does not hold the model's arrays, which Flower reports to
        the server as an error of this node.

    Notes
    -----
    The other records lose nothing. The model's ArrayRecord is replaced by compressed Arrays (`wire`). They encode Q(p), where
    Q is the compressor and p is the update x plus any residual. As in the paper, the server subtracts the update. x is computed
    in working precision (float32 for half-precision models) and cast to the model's dtype before compression; with error
    feedback the residual includes that rounding error.

    The order of the mods sets the threat model: a mod listed before this one sees the compressed reply.

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from flwr_robustcomp import Arraywise, CompressionMod
    >>> app = ClientApp(mods=[CompressionMod(Arraywise())])
    """

    hidden = (offer.RESEARCH_RECORD, wire.ROUND_RECORD)

    def __init__(
        self,
        compressor: Compressor | Choice | Packing,
        *,
        error_feedback: bool | None = None,
        granularity: Granularity | None = None,
        reply: Reply = "weights",
        report_norm: float | None = None,
        uncompressed: Sequence[str] | None = None,
        seed: int | None = None,
        report_delta: bool = False,
        key: str | None = None,
        partial: bool = False,
    ) -> None:
        self.packing = Packing.of(compressor, granularity, uncompressed)
        super().__init__(reply, self.packing.uncompressed, key)
        require(report_norm is None or report_norm in NORM_ORDERS, "report_norm", report_norm, "one of 1, 2, inf, None")
        known = error_feedback is None or isinstance(error_feedback, bool)
        require(known, "error_feedback", error_feedback, "True, False or None")  # "no" would count as True
        require(not (error_feedback and self.packing.adaptive), "error_feedback", True, "off where the server chooses the bits")
        if error_feedback is None:
            self.error_feedback = feedback_helps(self.packing.compressors)
        else:
            self.error_feedback = error_feedback
        self._server_may_choose = error_feedback is None
        self.report_norm = report_norm
        self.seed = seed
        self.report_delta = report_delta
        if partial:
            noisy = ", ".join(repr(compressor) for compressor in self.packing.compressors if _moves_zeros(compressor))
            require(not noisy, "partial", partial, f"False with {noisy}, which moves what a reply leaves out")
        self.partial = partial
        self._checked_run: int | None = None

    def __repr__(self) -> str:
        return f"CompressionMod({self.packing}, error_feedback={self.error_feedback}, reply={self.reply!r})"

    def __call__(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Let the node train, and compress its reply; `ConfigurationError` for secure aggregation."""
        if SECAGG_CONFIG in message.content:
            raise ConfigurationError(SECAGG_REFUSED)
        return super().__call__(message, context, call_next)

    def concerns(self, message: Message, context: Context) -> bool:
        """Whether a message is a training request. Raise if a Flower privacy mod would not protect the reply."""
        if not is_training(message):
            return False
        if self._checked_run != context.run_id:
            check_mod_order()
            self._checked_run = context.run_id
        check_local_noise(message.content)
        return True

    def uplink(self, request: Message) -> Uplink:
        """Return how to compress the replies to a request, which says how many bits `Arraywise` should send.

        If the server samples each node rarely and ``error_feedback`` is unset, `Drive` runs unbiased and without error
        feedback. The reason is that biased `Drive` sends only 2/pi of an update, and leaves the rest in a residual that such a
        node would never get to send.
        """
        content = request.content
        subspace, bits = offer.subspace(content), offer.bits(content)
        packing = _OFFERED.get([self.packing], (subspace, bits), lambda: self.packing.for_offer(subspace).with_bits(bits))
        clip_norm = clipping_norm(request)
        memory: MemoryLoader | None = None
        if clip_norm is None:  # which bounds an update, and not what an algorithm makes of it
            memory = research.memory_asked_by(request, self.packing)
        needs_contraction = memory is not None or clip_norm is not None
        is_rare = offer.offered(content, RARELY_SAMPLED) is True
        if is_rare and self._server_may_choose and not needs_contraction and packing.unbiased is not None:
            packing = packing.unbiased
        elif memory is None and self.error_feedback:
            memory = Residual
        return Uplink(packing, round_of(request), memory, clip_norm, self.report_norm, self.report_delta)

    def sender(self, uplink: Uplink, context: Context) -> Sender:
        """Return a node's state, with the random generator of its compressors in this round if they need one."""
        if not uplink.packing.randomized:
            return Sender(context.state)
        rng = generator(seed_of(context, self.seed), "compress", round_=uplink.round_, partition=partition_of(context))
        return Sender(context.state, rng)

    def train(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Run the node's training and compress its reply; add the package's version if the server asks for it."""
        answer = super().train(message, context, call_next)
        if wire.release.is_asked(message.content) and not answer.has_error():
            wire.release.answer(answer.content)
        return answer

    def ask(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Call the app and return its reply, hiding this package's keys so that the config looks as under `FedAvg`."""
        shown = dict(message.content.items())
        for name, config in records_in(message.content, ConfigRecord).items():
            if not _OUR_KEYS.isdisjoint(config):
                shown[name] = config_of({key: value for key, value in config.items() if key not in _OUR_KEYS})
        return super().ask(with_content(message, content_of(shown)), context, call_next)

    def rewrite(self, exchange: Exchange, context: Context) -> None:
        """Replace the model's arrays in the reply by the compressed update, a few arrays at a time to bound memory."""
        uplink = self.uplink(exchange.message)
        has_further_arrays = uplink.clip_norm is None and _move_further_arrays(exchange)
        check_names(exchange.layout, exchange.arrays, partial=self.partial or has_further_arrays)
        _deflate_further_records(exchange)
        if exchange.received != exchange.key and exchange.received in wire.choice.choices(exchange.message.content):
            wire.choice.write(exchange.answer.content, exchange.received)
        if uplink.is_default and self._keeps_integers(exchange):
            return

        trained = Trained.taken(exchange, self.reply, self._exact(exchange), clipped=uplink.clip_norm is not None)
        parts = uplink.parts(trained.moved)
        whole = parts[0].spans[0].compressor
        if isinstance(whole, Arraywise) and uplink.sends_update_alone:  # a residual touches any slice
            trained.note_untouched({exchange.layout.compressed[number].name for number in whole.exact})
        sender = self.sender(uplink, context)
        if uplink.clip_norm is not None:
            sender = replace(sender, clip=functools.partial(_clipped, uplink.clip_norm, trained, sender.rng))
        (compressed,) = compress_updates(uplink, parts, trained, [sender])
        _write(trained, compressed.arrays)
        compressed.finish(exchange.answer.content, context.state)

    def _may_choose(self, message: Message) -> bool:
        return super()._may_choose(message) and bool(offer.offered(message.content, wire.choice.OFFER))

    def _keeps_integers(self, exchange: Exchange) -> bool:
        """Whether the reply is a small model of integers that can stay as it is. Its update would take floats."""
        content = exchange.message.content
        if self.reply != "weights" or self.report_delta:
            return False
        if not offer.reads(content, wire.exact.INTEGERS_FORMAT):
            return False
        received = content.array_records[exchange.received]
        forms = [{name: (a.dtype, tuple(a.shape)) for name, a in model.items()} for model in (received, exchange.arrays)]
        return forms[0] == forms[1]


def _clipped(clip_norm: float, trained: Trained, rng: np.random.Generator | None, x: Tensor, spans: Sequence[Span]) -> Tensor:
    """Scale x down until what is sent of it and the reply's uncompressed arrays stay within the clipping norm together."""
    uncompressed = {name: wire.view_dense(array) for name, array in (trained.buffers | trained.exact).items()}
    return within_clip(clip_norm, trained.exchange.model, x, uncompressed, spans=spans, rng=rng)


def _write(trained: Trained, sent: dict[str, Array]) -> None:
    """Write the compressed update into the reply, with the arrays and masks that bypass the compressor."""
    exchange = trained.exchange
    arrays = record_of((sent | _without_unchanged(trained.buffers, exchange)).items())
    exact = _without_unchanged(trained.exact, exchange)
    exchange.write(arrays)
    wire.exact.write(exchange.answer.content, arrays, exchange.layout, exact, trained.tied)
    wire.exact.write_padding(exchange.answer.content, exchange.layout, trained.padding)
    wire.exact.write_untouched(exchange.answer.content, exchange.layout, trained.untouched)
    wire.zeros.write(exchange.answer.content, arrays, exchange.layout, trained.zeros)


def _move_further_arrays(exchange: Exchange) -> bool:
    """Move the arrays that the app has put among the model's to their own record, if there are any and the server reads it."""
    names = exchange.layout.names
    if names.issuperset(exchange.arrays) or names.isdisjoint(exchange.arrays):
        return False
    if not offer.reads(exchange.message.content, wire.exact.FURTHER_FORMAT):
        return False
    arrays = exchange.take()
    exchange.write(record_of((name, array) for name, array in arrays.items() if name in names))
    further = record_of((name, array) for name, array in arrays.items() if name not in names)
    exchange.answer.content[wire.exact.FURTHER_RECORD] = further
    return True


def _deflate_further_records(exchange: Exchange) -> None:
    """Compress the reply's other ArrayRecords without loss, if the server reads that. The app's own records stay dense."""
    content = exchange.answer.content
    if offer.reads(exchange.message.content, wire.deflated.STYPE):
        for key, record in records_in(content, ArrayRecord).items():
            if key != exchange.key:
                content[key] = record_of((name, wire.deflated.write(array)) for name, array in record.items())


def _without_unchanged(arrays: dict[str, Array], exchange: Exchange) -> dict[str, Array]:
    """Return uncompressed arrays with a marker in the place of each that training has not changed, if the server reads that."""
    if not offer.reads(exchange.message.content, wire.unchanged.STYPE):
        return arrays
    return {name: wire.unchanged.marked(array, exchange.values.stored[name]) for name, array in arrays.items()}


def _moves_zeros(compressor: Compressor) -> bool:
    """Whether a compressor adds noise to an array of zeros."""
    if isinstance(compressor, Arraywise):
        return False
    return not (compressor.keeps_zeros or compressor.wants_non_zeros or compressor.wants_matrices)
