"""Stale updates: reuse of a late node's latest update in rounds that proceed without its reply."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from dataclasses import replace
from itertools import zip_longest
from typing import NamedTuple

import numpy as np
from flwr.app import Message
from torch import Tensor

from flwr_robustcomp.compressors import Arraywise, Compressor, Payload
from flwr_robustcomp.compressors.arraywise.folding import Subspace
from flwr_robustcomp.compressors.packing.packing import Span, compress_spans, decompress_spans
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.defence.verdicts import Rejection
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.ops.folding import CountSketch
from flwr_robustcomp.ops.norms import vector_norm
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.strategies.replies.validation import Overflow, RoundRequest, ValidatedReplies, validate
from flwr_robustcomp.strategies.report import UNAVAILABLE
from flwr_robustcomp.strategies.streaming.arrivals import GRACE, Arrivals
from flwr_robustcomp.wire.flower import LOG, Metadata

_SKETCHED = 1 << 15
"""Length of the count sketch that is kept of each recent global model; cosines estimated from it are within 0.006."""


class _Past(NamedTuple):
    """A recent round whose updates may still be reused: its compressors, and a count sketch of its model."""

    spans: Sequence[Span]
    model: Matrix


class StaleUpdates:
    """Caches each node's latest update, for reuse when the node is late, for up to `Arrivals.staleness_limit` rounds.

    An update is reused only in rounds that sampled its node. Otherwise Byzantine clients could time their replies to meet in
    one round. A late reply that fails validation takes the same way, and is a rejection in one such round.

    Used once, a slow node's update would underweight its data. Repeated in full, it would overshoot and could diverge. So an
    asynchronous run shortens it by the distance that the model has already moved along it. That distance is estimated from
    sketches, whose ``seed`` must be secret: an attacker who knows it can move the sketch much further than the model.

    An update ages while its node computes it and the next one, so a limit of 32 rounds suits a node that is 16 times as slow as
    the others. The server keeps one packed update for each node, and a sketch of 256 KB for each of the last 33 rounds. A round
    decodes each one and packs a copy; with `Arrivals.memory_limit` both wait in temporary files. Checkpoints hold none of
    this. If a late reply asks for the whole model, the node's next message has it.
    """

    _now: RoundRequest  # of the current round

    def __init__(self, arrivals: Arrivals, seed: int) -> None:
        self._arrivals, self._seed = arrivals, seed
        self._overflow = Overflow(np.inf if arrivals.memory_limit is None else 0)
        self._round = 0
        self._late = ValidatedReplies()  # the bytes and privacy of the late replies that no round has counted yet
        self._past: dict[int, _Past] = {}
        self._latest: dict[int, tuple[int, Update | Rejection]] = {}  # by node, with the round that asked for it
        self._unused: set[int] = set()  # the nodes whose latest update no round has counted yet

    def enter_round(self, round_: int, now: RoundRequest) -> None:
        """Start a round; discard the cached updates and sketches that are too old, had other arrays, or may overshoot."""
        oldest = round_ - self._arrivals.staleness_limit if self._past and self._now.layout == now.layout else round_
        if self._past and _unfolds(self._now.subspace, now.subspace):  # these updates may be the ones that overshot
            oldest = round_
        self._past = {number: past for number, past in self._past.items() if oldest <= number < round_}
        self._latest = {node: latest for node, latest in self._latest.items() if latest[0] in self._past}
        self._round, self._now = round_, now
        self._past[round_] = _Past(now.spans, self._sketch(now.layout.flatten_finite(now.model)))
        if now.personal or now.choices or now.without_model:
            self.suspend("the nodes get different models")

    def suspend(self, why: str) -> None:
        """Stop reusing late nodes' earlier updates: discard those cached, cache none this round, and log ``why``."""
        LOG.info("\t> no update stands in for a late node, because %s", why)
        self._past, self._latest = {}, {}

    def patience(self, node: int) -> float | None:
        """Return how long to wait for a node, as a multiple of the median reply time; None to wait as usual.

        A limit applies only in asynchronous runs, and only if an earlier update of the node can replace its reply. It is
        `GRACE` if that update is from the last round, and 1 if it is older.
        """
        if not self._arrivals.asynchronous or node not in self._latest:
            return None
        return GRACE if self._latest[node][0] == self._round - 1 else 1.0

    def forget(self, nodes: Iterable[int]) -> None:
        """Drop the cached updates of some nodes."""
        for node in nodes:
            self._latest.pop(node, None)

    def take_late(self, round_: int, request: Metadata, reply: Message, label: str | None = None) -> bool:
        """Validate a late reply to round ``round_`` and cache its update; return False if that round is too old for reuse."""
        self.forget([node := request.dst_node_id])
        if round_ not in self._past:
            return False
        validated = validate([reply], replace(self._now, spans=self._past[round_].spans, requests={node: request}))
        self._late.bytes_from.update(validated.bytes_from)
        self._late.privacy |= validated.privacy
        for rejection in validated.rejected:
            LOG.warning("\t> the late reply of node %s is not used (%s): %s", label or node, rejection.reason, rejection.detail)
            if rejection.code not in UNAVAILABLE:  # an outage is over by the time that the node is sampled again
                self._latest[node] = round_, replace(rejection, node_id=node)
        self._keep(round_, validated)
        self._unused.add(node)
        return True

    def _keep(self, round_: int, validated: ValidatedReplies) -> None:
        for update in (*validated.accepted, *validated.abstentions):
            self._latest[update.node_id] = round_, self._overflow.put(update)

    def fill(self, validated: ValidatedReplies, busy: Container[int]) -> None:
        """Add the latest reply of each ``busy`` node to ``validated``, in place. An asynchronous run caches the new updates.

        Nothing is reused for a node that could not be sent its message, or in a round that has no new update at all.
        """
        validated.bytes_from.update(self._late.bytes_from)
        validated.privacy = self._late.privacy | validated.privacy
        self._late = ValidatedReplies()
        self.forget(node for node in validated.asked if node not in busy)
        if self._arrivals.asynchronous and self._past:
            self._keep(self._round, validated)
        latest = {node: self._latest[node] for node in validated.late if node in self._latest}
        updates = {node: reply for node, (_, reply) in latest.items() if isinstance(reply, Update)}
        validated.rejected += [reply for _, reply in latest.values() if isinstance(reply, Rejection)]
        validated.late = tuple(node for node in validated.late if node in updates or node not in latest)
        if validated.accepted or not all(self._now.abstains(updates[node]) for node in self._unused & updates.keys()):
            for node, update in updates.items():
                try:
                    self._reuse(update, latest[node][0], validated)
                except ConfigurationError:  # it overflows when it is decoded
                    self.forget([node])
        self._unused -= validated.asked
        validated.accepted.sort(key=lambda update: update.node_id)
        validated.rejected.sort(key=lambda rejection: rejection.node_id)

    def _reuse(self, update: Update, round_: int, validated: ValidatedReplies) -> None:
        """Add an update of an earlier round to ``validated``, packed with this round's compressors.

        An asynchronous run first shortens it by the distance that the model has since moved in its direction.
        """
        then, now, node, left = self._past[round_], self._past[self._round], update.node_id, 1.0
        x = decompress_spans(update.payloads, then.spans, self._now.layout.working_dtype)
        # Neither a difference from an estimate nor bare signs say how far their node wants the model to go.
        is_step = update.is_step and all(span.compressor.embeds_norm for span in now.spans)
        if self._arrivals.asynchronous and is_step and (norm := vector_norm(x, 2)):
            left = self._share_left(x, norm, round_, new=node in self._unused)
            validated.full_norms[node] = norm
        if left < 1 or then.spans != now.spans:
            update = self._overflow.put(self._repacked(update, x, left))
        (validated.abstentions if self._now.abstains(update) else validated.accepted).append(update)
        validated.staleness[node] = self._round - round_
        if not left:
            validated.spent.add(node)

    def _share_left(self, x: Tensor, norm: float, round_: int, *, new: bool) -> float:
        """Return the share of ``x``, an update of round ``round_``, that the model has yet to move.

        While the nodes agree, the model outruns every update of a slow node, whose data would then never count. So a ``new``
        update keeps a share of 1 / (1 + age), less if it is longer than the model's last step.
        """
        now = self._past[self._round].model
        with np.errstate(all="ignore"):
            left = 1 - (self._past[round_].model - now) @ self._sketch(x) / norm / norm
            if new:
                last_step = float(np.linalg.norm(self._past.get(self._round - 1, self._past[round_]).model - now))
                left = np.fmax(left, min(1.0, last_step / norm) / (1 + self._round - round_))
        return float(np.nan_to_num(left).clip(0, 1))

    def _repacked(self, update: Update, x: Tensor, left: float) -> Update:
        compressor = self._now.spans[0].compressor
        if isinstance(compressor, Arraywise) and compressor.offered:
            (payload,) = update.payloads
            subspace = compressor.offered._replace(unfolded=compressor.subspace_of(payload).unfolded)
            payloads = [compressor.repack((x * left).numpy(), payload, subspace)]
        else:
            pairs = zip(self._now.spans, update.payloads, strict=True)
            spans = [replace(span, compressor=_repacking(span.compressor, payload)) for span, payload in pairs]
            payloads = [*compress_spans(x * left, spans, generator(0, "stand-in", round_=self._round))]
        return replace(update, payloads=tuple(payloads), reported_norm=update.reported_norm and update.reported_norm * left)

    def _sketch(self, x: Tensor) -> Matrix:
        return CountSketch(len(x), _SKETCHED, self._seed)(x.numpy())


def _repacking(compressor: Compressor, payload: Payload) -> Compressor:
    """Return ``compressor``, set to leave uncompressed the same arrays that ``payload`` holds uncompressed."""
    if not isinstance(compressor, Arraywise):
        return compressor
    return compressor.with_exact(compressor.coded(payload).exact)


def _unfolds(before: Subspace, now: Subspace) -> bool:
    """Whether an array that was folded is no longer."""
    return any(old > new == 1 for old, new in zip_longest(before.by_array, now.by_array, fillvalue=1))
