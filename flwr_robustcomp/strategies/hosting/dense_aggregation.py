"""`DenseAggregation`: a round in which the app's strategy reads the replies, as an override or a robust rule does."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from flwr.app import ArrayRecord, RecordDict
from flwr.serverapp.strategy import QFedAvg
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.core.next_model import is_finite_model
from flwr_robustcomp.strategies.core.post_processing import NextModel
from flwr_robustcomp.strategies.flower.builtin import (
    flower_class,
    is_optimiser,
    is_overridden,
)
from flwr_robustcomp.strategies.flower.dense_replies import for_numpy
from flwr_robustcomp.strategies.flower.guards import odd_ones
from flwr_robustcomp.strategies.flower.hooks import Hooks
from flwr_robustcomp.strategies.flower.optimisers import Pin, follow, hold
from flwr_robustcomp.strategies.flower.private import is_clipped
from flwr_robustcomp.strategies.hosting import NO_RESULT, Combined, StrategyAdapter, attributes_of
from flwr_robustcomp.strategies.hosting.attachments import Outlier, outliers, rare_texts
from flwr_robustcomp.strategies.hosting.decoded_replies import DecodedReplies
from flwr_robustcomp.strategies.hosting.decoding import AcceptedUpdates, KeptUpdates
from flwr_robustcomp.strategies.hosting.widening import widened
from flwr_robustcomp.strategies.hosting.without_model import odd_nodes
from flwr_robustcomp.strategies.replies.checks import RESERVED, Update
from flwr_robustcomp.strategies.report import Reason
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.uncollected import UNCOLLECTED

__all__ = ["DenseAggregation"]

_RETRIES = 2
"""How often a failed aggregation is retried: first excluding replies with missing fields, then those with extra fields."""


def _named_by(error: Exception | None, odd: Mapping[int, str]) -> dict[int, str]:
    """Return those of the ``odd`` nodes that lack the very entry that the strategy has missed."""
    return {node: how for node, how in odd.items() if isinstance(error, KeyError) and how.startswith(f"lacks {error} ")}


@dataclass(frozen=True)
class DenseAggregation:
    """Calls the ``aggregate_train`` of an adapter's strategy on replies that are decoded when read, and finishes its model."""

    adapter: StrategyAdapter
    roster: Roster

    def combine(self, decoded: AcceptedUpdates, trim: int) -> Combined:
        """Aggregate a round with ``trim`` Byzantine replies.

        On failure, reject the replies whose records differ from the majority's, and retry. A differential privacy wrapper is
        never retried, because its noise must be drawn once.

        The strategy may weight updates by a metric, so outliers are clipped. Labels, such as ids and flags, are clipped last.
        """
        decoded.differences, decoded.clipped = self._hands_differences(), is_clipped(self.adapter.strategy)
        if isinstance(decoded, KeptUpdates):
            self._check_defence(decoded)
        validated = decoded.validated
        labels = narrowed = False
        retries = 0 if self.adapter.private else _RETRIES
        while True:
            suspect = self._outliers(decoded, trim)
            clipped = [outlier for outlier in suspect if labels or not outlier.label]
            odd = self._odd_ones(decoded, trim) or odd_nodes(validated.without_model)
            unclipped = len(clipped) < len(suspect)
            has_suspects = bool(odd) or unclipped
            undo = self.adapter.undoing(decoded.expected.layout.dim, needed=has_suspects)
            combine = functools.partial(self._combine_once, decoded, clipped)
            combined = self.adapter.attempt(combine, may_retry=has_suspects and retries > 0)
            if combined.failed:
                undo()
            if not combined.raised:
                odd = {}
            if not (combined.failed and retries and (odd or unclipped)):
                self._raise_if_own(combined.raised, decoded)
                return combined
            named = {} if narrowed else _named_by(combined.raised, odd)
            why = combined.skipped
            reasons = {node: f"its records differ from most, it {how}, and {why}" for node, how in (named or odd).items()}
            validated.reject(Reason.RECORDS, reasons)
            shortfall = decoded.post_processor.round_.policy.shortfall(len(validated.accepted), validated.voters)
            if shortfall is not None:
                return Combined(skipped=shortfall, quorum=False, counted=False)
            if 0 < len(named) < len(odd):  # the others get one more chance
                narrowed = True
            else:
                labels, retries = not odd or retries == 1, retries - 1

    def _raise_if_own(self, error: Exception | None, decoded: AcceptedUpdates) -> None:
        """End the run if no node has caused the strategy's exception. A replay would void differential privacy.

        Nor can it rule out the nodes that were sent no model.
        """
        if error is None or self.adapter.private or decoded.expected.without_model:
            return

        def replay(update: Update) -> None:
            self.adapter.aggregate(decoded.post_processor.round_.number, DecodedReplies(decoded, replayed=update))

        self.adapter.raise_if_own(error, replay, decoded.updates, decoded.expected.layout.dim)

    def _combine_once(self, decoded: AcceptedUpdates, clipped: Sequence[Outlier]) -> Combined:
        """Call the strategy's ``aggregate_train``, with the ``clipped`` values in place of outliers, and finish its model."""
        decoded_replies = self._decoded_replies(decoded)
        if not (self.adapter.has_own_code or self.adapter.private):  # which might keep or replace a record, or test its type
            decoded_replies.empty_record = UNCOLLECTED
        decoded_replies.correct(clipped)
        self.adapter.warn_once("metrics", {outlier.name for outlier in clipped})
        with self._before_the_noise(decoded_replies):
            arrays, metrics = self.adapter.aggregate(decoded.post_processor.round_.number, decoded_replies)
        self.adapter.decodes_replies = decoded_replies.was_decoded
        if not arrays:  # an override may choose to keep the model, or have one for each group of nodes
            chosen = self.adapter.has_own_code or bool(decoded.expected.personal)
            return Combined(None, metrics or {}, NO_RESULT, quorum=chosen, counted=self.adapter.wrapper is not None)
        return self.adapter.checked(decoded, self._finish(decoded_replies, arrays), metrics or {})

    def _decoded_replies(self, decoded: AcceptedUpdates) -> DecodedReplies:
        """Prepare the replies, so that Flower's mean or optimiser gives an override a model that is fit to be saved.

        That model is not post-processed yet. So the entries that would need its repair are pinned to their repaired values,
        and an optimiser is kept from moving those and the buffers.
        """
        if not isinstance(decoded, KeptUpdates) or not self.adapter.averages or decoded.differences:
            return DecodedReplies(decoded)
        if not is_optimiser(core := self.adapter.core):
            return DecodedReplies(decoded, decoded.repairs)
        stock, pins = object.__new__(flower_class(core)), {}
        vars(stock).update({name: value for name, value in attributes_of(core).items() if not hasattr(stock, name)})
        with contextlib.suppress(Exception):  # a subclass may keep its state in another form
            pins = decoded.repairs(wire.float_tensors(self.adapter.optimise(stock, decoded)).items())
            buffers = {
                name: Pin(torch.tensor(True, device="cpu"), array) for name, array in for_numpy(dict(decoded.buffers)).items()
            }
            hold(core, list(decoded.post_processor.start), pins | buffers)
        return DecodedReplies(decoded, lambda _: pins, wide=True)

    def _before_the_noise(self, decoded_replies: DecodedReplies) -> Hooks:
        """Return a context that notes whether a privacy wrapper adds its noise to an update, which the noise would hide."""
        if not (decoded_replies.decoded.differences and self.adapter.private) or is_overridden(
            self.adapter.strategy, self.adapter.method
        ):
            return Hooks(self.adapter.strategy, {})
        inner = self.adapter.strategy.strategy

        def aggregate(*args: Any) -> Any:
            model, metrics = getattr(inner, self.adapter.method)(*args)
            decoded_replies.noised_update = bool(model) and decoded_replies.is_update(model)
            return model, metrics

        return Hooks(inner, {self.adapter.method: aggregate})

    def _finish(self, decoded_replies: DecodedReplies, arrays: ArrayRecord) -> NextModel | None:
        """Post-process the strategy's model (`PostProcessor`), unless its names or shapes changed; None if it is not finite."""
        decoded = decoded_replies.decoded
        tensors = wire.float_tensors(arrays)
        start = decoded.post_processor.start
        defended = decoded if isinstance(decoded, KeptUpdates) and not self.adapter.private else None
        if tensors.keys() != start.keys() or any(tensors[name].shape != start[name].shape for name in start):
            further = [RecordDict(dict(update.message.content.array_records)) for update in decoded.updates]
            if defended and 0 < len(odd_ones(further)) < len(further) / 2:  # NumPy may have broadcast the model to one of them
                raise ValueError("the model changed its form")
            return NextModel(arrays, None) if is_finite_model(tensors, start) else None
        is_update = self.adapter.wrapper is None and (decoded_replies.noised_update or decoded_replies.is_update(arrays))
        steps = {slot.name for slot in decoded.expected.layout.compressed} if is_update else ()

        def combined(name: str) -> Tensor:
            array = decoded_replies.without_rounding(name, tensors[name], zeroed=self.adapter.zeroes_integers)
            return start[name] - array if name in steps else array

        # QFedAvg would move a counter only part of the way, and an optimiser of the old API towards its mean of 0.
        held = is_optimiser(self.adapter.core) and not self.adapter.zeroes_integers
        buffers = defended.buffers if defended and self._compares and not held else {}
        counters = {name: array for name, array in buffers.items() if not array.is_floating_point()}
        model = decoded.post_processor(((name, combined(name)) for name in tensors), counters, pruned=True)
        if model is not None and self.adapter.keeps_iterate:
            with contextlib.suppress(Exception):  # a subclass may keep its state in another form
                follow(self.adapter.core, arrays, widened(model.arrays))
        if model is not None and self.adapter.has_own_code and not is_update:
            arrays.update(widened(model.arrays))  # as in Flower, the record that the strategy keeps is the model
        return model

    def _odd_ones(self, decoded: AcceptedUpdates, trim: int) -> dict[int, str]:
        """Find the replies whose records are structured unlike the majority's; return a description by node id.

        If some replies lack entries, only those are returned. If all have the same structure, up to ``trim`` replies that hold
        a rare non-numeric value are returned.
        """
        replies = DecodedReplies(decoded).replies
        nodes, contents = list(replies), [reply.content for reply in replies.values()]
        odd = odd_ones(contents) or rare_texts(contents, trim)
        odd = {index: how for index, how in odd.items() if how.startswith("lacks")} or odd
        return {nodes[index]: how for index, how in odd.items()} if len(odd) < len(nodes) else {}

    def _outliers(self, decoded: AcceptedUpdates, trim: int) -> list[Outlier]:
        """Return the metric and config values that lie far outside the other replies' range, allowing for ``trim`` attackers.

        There are none unless the strategy could weight updates by them: QFedAvg by its loss, or user code by any value.
        """
        core, accepted = self.adapter.core, decoded.validated.accepted
        # QFedAvg weights by the power q of the loss, and divides by the power q - 1. This factor changes either by 2 at most.
        weights = {core.train_loss_key: 2 ** (1 / max(1, core.q))} if isinstance(core, QFedAvg) else {}
        if not trim or not (weights or self.adapter.has_own_code):
            return []
        contents = [update.message.content for update in accepted]
        detected = outliers(contents, min(trim, (len(accepted) - 1) // 2), self.adapter.nodes, weights)
        detected = [outlier for outlier in detected if not self.roster[accepted[outlier.index].node_id].trusted]
        judged = {decoded.expected.weight_key, *decoded.expected.labels}
        app_outliers = [o for o in detected if o.name not in judged and not o.name.startswith(RESERVED)]
        return [outlier for outlier in app_outliers if self.adapter.has_own_code or outlier.name in weights]

    def _hands_differences(self) -> bool:
        """Whether the app's strategy gets model differences. Flower's optimisers, QFedAvg and DP clipping get weights."""
        if not self.adapter.differences or self.adapter.wrapper is not None:
            return self.adapter.differences
        return self.adapter.has_own_code and not self._compares

    @property
    def _compares(self) -> bool:
        """Whether Flower's part of the strategy compares the replies with the model."""
        return (
            is_optimiser(self.adapter.core)
            or flower_class(self.adapter.core).__name__ == "QFedAvg"
            or is_clipped(self.adapter.strategy)
        )

    def _check_defence(self, defended: KeptUpdates) -> None:
        """Log once what the defence does to the replies that the strategy gets; raise if Flower's code cannot use them."""
        name = type(self.adapter.strategy).__name__
        if not defended.has_terms and (self.adapter.private or not self.adapter.has_own_code):
            raise ConfigurationError(
                f"{name} reads the replies' arrays, so robustcomp.strategy must average the updates that it keeps: "
                "use robust-compressed or norm-threshold, without rule, step, fl-trust and zeno"
            )
        if not self.adapter.is_news("replies"):
            return
        if not defended.has_terms:
            LOG.warning("\t> the defence is no mean of the updates, so each reply that %s gets holds their aggregate", name)
        if any(update.weight != defended.sizes[update.node_id] for update in defended.updates):
            LOG.info("\t> %s gets the defence's weights as example counts; a roster declares the true ones", name)
