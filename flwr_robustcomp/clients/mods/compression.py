"""The client mod that turns the arrays from a training function into a reply with a compressed update."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.clientapp.typing import ClientAppCallable

from flwr_robustcomp import wire
from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp._internal.one_slot import OneSlot
from flwr_robustcomp.clients.exchange import Exchange, TrainingMod
from flwr_robustcomp.clients.in_groups import encode_in_groups
from flwr_robustcomp.clients.mods.flower_privacy import check_local_noise, check_mod_order, within_clip
from flwr_robustcomp.clients.node import clipping_norm, is_training, partition_of, report_delta, round_of, seed_of
from flwr_robustcomp.clients.state.residual import RESIDUAL, compress_with_feedback, feedback_helps, hold_back
from flwr_robustcomp.clients.trained import Trained
from flwr_robustcomp.clients.update import (
    Reply,
    check_finite_update,
    check_names,
)
from flwr_robustcomp.compressors import Arraywise, Choice, Compressor, Payload
from flwr_robustcomp.compressors.ops.norms import NORM_ORDERS, vector_norm
from flwr_robustcomp.compressors.packing import RARELY_SAMPLED, Granularity, Packing
from flwr_robustcomp.compressors.packing.packing import Part, Span, compress_rows, measured_deltas, parts_of
from flwr_robustcomp.compressors.payload import working_name
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.wire import offer
from flwr_robustcomp.wire.flower import with_content
from flwr_robustcomp.wire.flower.containers import config_of, content_of, records_in
from flwr_robustcomp.wire.npy import ArrayBuffer, LazyTensors, record_of
from flwr_robustcomp.wire.protocol.ef21_estimate import ESTIMATE
from flwr_robustcomp.wire.protocol.old_api_records import SECAGG_CONFIG, SECAGG_REFUSED

if TYPE_CHECKING:
    from torch import Tensor

    from flwr_robustcomp.clients.state.estimate import KeptEstimate

__all__ = ["RESIDUAL", "CompressionMod", "Packed", "compress_with_feedback", "feedback_helps"]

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
        nodes choose the unbiased scale of `Drive` (`for_message`). If the server keeps an EF21 estimate of each node, that
        estimate replaces the residual (`KeptEstimate`).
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

    hidden = (ESTIMATE, wire.ROUND_RECORD)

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

    def for_message(self, message: Message) -> tuple[Packing, bool]:
        """Return the compression settings for the reply to this request, and whether to use error feedback.

        They differ from the configured ones in two cases. The server says how many bits `Arraywise` should send.

        If the server samples each node rarely and ``error_feedback`` is unset, `Drive` runs unbiased and without error
        feedback. The reason is that biased `Drive` sends only 2/pi of an update, and leaves the rest in a residual that such a
        node would never get to send.
        """
        content = message.content
        subspace, bits = offer.subspace(content), offer.bits(content)
        packing = _OFFERED.get([self.packing], (subspace, bits), lambda: self.packing.for_offer(subspace).with_bits(bits))
        rare = offer.offered(content, RARELY_SAMPLED) is True
        needs_contraction = ESTIMATE in content or clipping_norm(message) is not None
        if rare and self._server_may_choose and not needs_contraction and packing.unbiased is not None:
            return packing.unbiased, False
        return packing, self.error_feedback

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
        bound = clipping_norm(exchange.message)
        has_further_arrays = bound is None and _move_further_arrays(exchange)
        check_names(exchange.layout, exchange.arrays, partial=self.partial or has_further_arrays)
        _deflate_further_records(exchange)
        if exchange.received != exchange.key and exchange.received in wire.choice.choices(exchange.message.content):
            wire.choice.write(exchange.answer.content, exchange.received)
        if bound is None and self._keeps_integers(exchange):
            return
        if self._subclassed:
            exact = dict(wire.to_arrays(self.exact_arrays(exchange)))
        else:
            exact = self._exact(exchange)
        trained = Trained.taken(exchange, self.reply, exact, clipped=bound is not None)
        compressor = None
        if not self._subclassed and bound is None:
            compressor = self._numpy_compressor(exchange.message)
        if compressor is not None:  # the default
            array, deltas = encode_in_groups(trained, compressor, measured=self.report_delta)
            self._write(trained, {wire.MODEL_ARRAY: array})
            self._report(exchange.answer.content, (), deltas)
            return

        plan = self._plan(trained, bound, context)
        encoded = [self._encode(trained, plan, index) for index in range(len(plan.parts))]
        sent = {name: array for part in encoded for name, array in part.arrays.items()}
        self._write(trained, sent)
        self._report(exchange.answer.content, encoded[-1].norms, encoded[-1].deltas)
        # Update the state last: if anything above raises, nothing is sent and the state must not change.
        if plan.estimate is not None:
            plan.estimate.keep(sent, round_of(exchange.message), exchange.answer.content, context.state)
        residuals = [part.residual for part in encoded if part.residual is not None]
        if residuals:
            context.state[RESIDUAL.record] = RESIDUAL.record_of(residuals)

    def _may_choose(self, message: Message) -> bool:
        return super()._may_choose(message) and bool(offer.offered(message.content, wire.choice.OFFER))

    def _keeps_integers(self, exchange: Exchange) -> bool:
        """Whether the reply is a small model of integers that can stay as it is. Its update would take floats."""
        content = exchange.message.content
        if self.reply != "weights" or self._subclassed or self.report_delta:
            return False
        if not offer.reads(content, wire.exact.INTEGERS_FORMAT):
            return False
        received = content.array_records[exchange.received]
        forms = [{name: (a.dtype, tuple(a.shape)) for name, a in model.items()} for model in (received, exchange.arrays)]
        return forms[0] == forms[1] and self._numpy_compressor(exchange.message) is not None

    @property
    def _subclassed(self) -> bool:
        """Whether this mod is an instance of a subclass, which may need torch and so cannot be run with NumPy alone."""
        return type(self) is not CompressionMod

    def _tensors(self, model: wire.npy.DenseModel) -> Mapping[str, Tensor]:
        if self._subclassed:
            return super()._tensors(model)
        return LazyTensors(model)

    def _numpy_compressor(self, message: Message) -> Arraywise | None:
        """Return the compressor if the update can be compressed with NumPy alone, without importing torch; else None.

        That needs `Arraywise` on the whole model, without error feedback, EF21, or a reported norm.
        """
        packing, feedback = self.for_message(message)
        needs_torch = feedback or ESTIMATE in message.content or self.report_norm is not None
        if needs_torch or type(packing.compressor) is not Arraywise or packing.granularity != "model":
            return None
        return packing.compressor

    def _plan(self, trained: Trained, bound: float | None, context: Context) -> _Plan:
        message = trained.exchange.message
        layout = trained.exchange.layout
        packing, feedback = self.for_message(message)
        uses_ef21 = bound is None and ESTIMATE in message.content  # the clipping norm does not bound a difference x - g
        spans: Sequence[Span] = packing.spans(layout, round_of(message))
        if any(isinstance(span.compressor, Arraywise) for span in spans):
            spans = trained.moved.prepare(spans, feedback=feedback or uses_ef21)
        whole = spans[0].compressor
        if isinstance(whole, Arraywise) and bound is None and not (feedback or uses_ef21):  # a residual touches any slice
            trained.note_untouched({layout.compressed[number].name for number in whole.exact})
        needs_whole_update = self.report_norm is not None or self.report_delta or bound is not None
        parts = parts_of(spans, layout.compressed, whole=needs_whole_update)
        plan = _Plan(parts, bound)
        if packing.randomized:
            plan.rng = self.generator(seed_of(context, self.seed), round_of(message), partition_of(context))
        if uses_ef21:
            from flwr_robustcomp.clients.state.estimate import KeptEstimate  # noqa: PLC0415 - for EF21 only

            plan.estimate = KeptEstimate.agreed(message, context.state, self.packing, layout, parts)
        elif feedback:
            sizes = [part.stop - part.start for part in parts]
            plan.residuals = RESIDUAL.load_parts(context.state, sizes, layout.working_dtype) or [None] * len(parts)
        return plan

    def _encode(self, trained: Trained, plan: _Plan, index: int) -> _Encoded:
        """Compress the update of the ``index``-th group of arrays, applying error feedback, clipping and EF21 as configured."""
        part = plan.parts[index]
        exchange = trained.exchange
        buffer = ArrayBuffer((part.stop - part.start,), working_name(exchange.layout.dtype_name))
        is_arraywise = any(isinstance(span.compressor, Arraywise) for span in part.spans)
        trained.take_update(part.slots, buffer.view(), keep_range=is_arraywise)
        x = torch.from_numpy(buffer.view())  # then x + e, then the new residual
        residual = plan.residuals[index] if plan.residuals else None
        residual, held = hold_back(x, residual, part.slots)
        if plan.bound is not None:
            buffers = {name: wire.view_dense(array) for name, array in (trained.buffers | trained.exact).items()}
            x = within_clip(plan.bound, exchange.model, x, buffers, residual, spans=part.spans, rng=plan.rng)
            residual = None
        if plan.estimate is not None:
            x = plan.estimate.difference(x, index)
        try:
            packed = self.pack(x[None], [residual] if plan.residuals else None, part.spans, [plan.rng], consume=True)
        except ConfigurationError:
            check_finite_update(part.slots, x.numpy())  # names the array, which a compressor cannot
            raise
        pairs = zip(part.spans, packed.payloads[0], strict=True)
        arrays = {span.name or wire.MODEL_ARRAY: wire.pack(payload, span.compressor) for span, payload in pairs}
        encoded = _Encoded(arrays, packed.norms, packed.deltas)
        if packed.residuals is not None:
            _store(torch.from_numpy(buffer.view()), packed.residuals[0], held)
            del x, packed  # a buffer that is still viewed would be copied
            encoded.residual = buffer.finish()
        return encoded

    def _write(self, trained: Trained, sent: dict[str, Array]) -> None:
        exchange = trained.exchange
        arrays = record_of((sent | _without_unchanged(trained.buffers, exchange)).items())
        exact = _without_unchanged(trained.exact, exchange)
        exchange.write(arrays)
        wire.exact.write(exchange.answer.content, arrays, exchange.layout, exact, trained.tied)
        wire.exact.write_padding(exchange.answer.content, exchange.layout, trained.padding)
        wire.exact.write_untouched(exchange.answer.content, exchange.layout, trained.untouched)
        wire.zeros.write(exchange.answer.content, arrays, exchange.layout, trained.zeros)

    def _report(self, content: RecordDict, norms: Sequence[float], deltas: Sequence[float]) -> None:
        if self.report_norm is not None:
            content[wire.NORM_RECORD] = ConfigRecord({wire.norm_key(self.report_norm): norms[0]})
        if self.report_delta:
            report_delta(content, deltas[0])

    @staticmethod
    def generator(seed: int, round_: int, partition: int) -> np.random.Generator:
        """Return the random generator that a node's compressor uses in a round."""
        return generator(seed, "compress", round_=round_, partition=partition)

    def pack(
        self,
        rows: Tensor,
        residuals: Sequence[Tensor | None] | None,
        spans: Sequence[Span],
        rngs: Sequence[np.random.Generator | None],
        *,
        consume: bool = False,
    ) -> Packed:
        """Compress a batch of k nodes' updates as the mod would, without Flower messages.

        Parameters
        ----------
        rows : Tensor, shape (k, d), working precision
            The updates; with error feedback the residuals are added in place.
        residuals : sequence of Tensor, shape (d,), or None; k of them
            Each node's residual from earlier rounds. None instead of a sequence turns error feedback off.
        spans : sequence of Span
            The slices of a row that are compressed separately, each with its compressor.
        rngs : sequence of numpy.random.Generator or None; k of them
            For randomized compressors.
        consume : bool
            Whether the new residuals may overwrite the rows.
        """
        new_residuals = None
        if residuals is not None:
            in_place = consume and self.report_norm is None and not self.report_delta
            payloads, new_residuals = compress_with_feedback(rows, residuals, spans, rngs, in_place=in_place)
        else:
            payloads = compress_rows(rows, spans, rngs)
        norms = []
        if self.report_norm is not None:
            norms = [vector_norm(row, self.report_norm) for row in rows]
        deltas = []
        if self.report_delta:
            deltas = measured_deltas(rows, payloads, spans, new_residuals)
        return Packed(payloads, new_residuals, norms, deltas)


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


@dataclass
class _Plan:
    """The inputs for compressing one reply: groups of arrays, clipping norm, random generator, and error feedback state."""

    parts: Sequence[Part]
    bound: float | None
    rng: np.random.Generator | None = None
    estimate: KeptEstimate | None = None
    residuals: Sequence[Tensor | None] = ()


@dataclass
class _Encoded:
    """The compressed update of one group of arrays, with its new error feedback residual.

    ``norms`` and ``deltas`` hold the update's norm and the measured contraction factor, if the mod reports them. In that case
    all of the model's arrays form one group.
    """

    arrays: dict[str, Array]
    norms: list[float]
    deltas: list[float]
    residual: Array | None = None


def _store(out: Tensor, residual: Tensor, held: Tensor | None) -> None:
    """Set ``out`` to the new error feedback residual plus ``held``, the old residual of any arrays that were not trained."""
    if residual.data_ptr() != out.data_ptr():
        out.copy_(residual)
    if held is not None:
        out.add_(held)


@dataclass(frozen=True)
class Packed:
    """The compressed updates of a batch of k nodes, as `CompressionMod.pack` returns them.

    Attributes
    ----------
    payloads : list of tuple of Payload
        For each node, one payload per separately compressed slice of its update.
    residuals : Tensor, shape (k, d), or None
        The new residuals; None without error feedback.
    norms, deltas : list of float
        Each node's norm before compression, and its compression quality; empty unless reported.
    """

    payloads: list[tuple[Payload, ...]]
    residuals: Tensor | None
    norms: list[float]
    deltas: list[float]
