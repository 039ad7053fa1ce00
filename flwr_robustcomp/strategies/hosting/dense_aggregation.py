"""The rounds in which the app's strategy reads the replies: as dense models, or without any model."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from flwr.app import ArrayRecord, RecordDict
from flwr.serverapp.strategy import QFedAvg
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.defence.sums import is_finite_model
from flwr_robustcomp.defence.verdicts import Reason
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.flower.builtin import flower_class, is_optimiser
from flwr_robustcomp.strategies.flower.dense_replies import error_replies, for_numpy
from flwr_robustcomp.strategies.flower.guards import odd_ones
from flwr_robustcomp.strategies.flower.private import is_clipped
from flwr_robustcomp.strategies.flower.stateful import Pin, follow, hold
from flwr_robustcomp.strategies.hosting import NO_RESULT, Combined, StrategyAdapter, attributes_of
from flwr_robustcomp.strategies.hosting.adapter import widened
from flwr_robustcomp.strategies.hosting.decoded_replies import DecodedReplies
from flwr_robustcomp.strategies.hosting.decoding import AcceptedUpdates, KeptUpdates
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.post_processing import NextModel
from flwr_robustcomp.strategies.replies.attachments import Outlier, not_finite, outliers
from flwr_robustcomp.strategies.replies.validation import RoundRequest, ValidatedReplies
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.records import UNCOLLECTED


@dataclass(frozen=True)
class DenseAggregation:
    """Calls the ``aggregate_train`` of an adapter's strategy on replies that are decoded when read, and finishes its model."""

    adapter: StrategyAdapter
    roster: Roster

    def combine(self, decoded: AcceptedUpdates, trim: int) -> Combined:
        """Aggregate a round with ``trim`` Byzantine replies. The strategy may weight by a metric, so outliers are clipped."""
        decoded.differences = self._hands_differences()
        decoded.clipped = is_clipped(self.adapter.strategy)
        if isinstance(decoded, KeptUpdates):
            self._check_defence(decoded)
        validated = decoded.validated
        given = [*decoded.updates, *validated.abstentions, *validated.without_model]
        combine = functools.partial(self._aggregate, decoded, self._outliers(decoded, trim))
        return self.adapter.attempt(combine, decoded.expected, given)

    def _aggregate(self, decoded: AcceptedUpdates, clipped: Sequence[Outlier]) -> Combined:
        """Call the strategy's ``aggregate_train``, with the ``clipped`` values in place of outliers, and finish its model."""
        decoded_replies = self._decoded_replies(decoded)
        if not (self.adapter.has_own_code or self.adapter.private):  # which might keep or replace a record, or test its type
            decoded_replies.empty_record = UNCOLLECTED
        decoded_replies.correct(clipped)
        self.adapter.warn_once("metrics", {outlier.name for outlier in clipped})
        arrays, metrics = self.adapter.aggregate(decoded.post_processor.round_.number, decoded_replies)
        self.adapter.decodes_replies = decoded_replies.was_decoded
        if not arrays:  # an override may choose to keep the model, or have one for each group of nodes
            chosen = self.adapter.has_own_code or bool(decoded.expected.personal)
            return Combined(None, metrics or {}, NO_RESULT, quorum=chosen)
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
        if defended and decoded.differences:
            self._refuse_update(defended, tensors)

        def combined(name: str) -> Tensor:
            return decoded_replies.without_rounding(name, tensors[name], zeroed=self.adapter.zeroes_integers)

        # QFedAvg would move a counter only part of the way, and an optimiser of the old API towards its mean of 0.
        held = is_optimiser(self.adapter.core) and not self.adapter.zeroes_integers
        buffers = defended.buffers if defended and self._compares and not held else {}
        counters = {name: array for name, array in buffers.items() if not array.is_floating_point()}
        model = decoded.post_processor(((name, combined(name)) for name in tensors), counters, pruned=True)
        if model is not None and self.adapter.keeps_iterate:
            with contextlib.suppress(Exception):  # a subclass may keep its state in another form
                follow(self.adapter.core, arrays, widened(model.arrays))
        if model is not None and self.adapter.has_own_code:
            arrays.update(widened(model.arrays))  # as in Flower, the record that the strategy keeps is the model
        return model

    def _refuse_update(self, defended: KeptUpdates, result: Mapping[str, Tensor]) -> None:
        """Raise `ConfigurationError` if an override has returned an aggregate of the updates, which would replace the model.

        Apart from its multiple of the defence's step, such a result is near zero, while a model is near the last one. From a
        model of zeros, both look alike, so the first round with another model decides.
        """
        start = defended.post_processor.start
        if not any(start[slot.name].any() for slot in defended.expected.layout.compressed):
            return
        if not self.adapter.is_news("the result of updates"):
            return
        products = torch.zeros(3, 3, dtype=torch.float64, device="cpu")
        for name, step in defended.mean_of_replies():
            vectors = torch.stack([result[name].double(), result[name].double() - start[name], step.double()]).reshape(3, -1)
            vectors.nan_to_num_(0, 0, 0)
            products += vectors @ vectors.T
        from_zero, from_model = (products[i, i] - products[i, 2] ** 2 / products[2, 2] for i in (0, 1))  # squared distances
        if from_zero < 0.05 * from_model and from_model > 1e-6 * products[1, 1]:
            method = f"{type(self.adapter.strategy).__name__}.{self.adapter.method}"
            raise ConfigurationError(
                f'{method} must return the new model with reply = "update", got an aggregate of the updates: '
                "subtract it from the model that the round began with"
            )

    def _outliers(self, decoded: AcceptedUpdates, trim: int) -> list[Outlier]:
        """Return the metric and config values that lie far outside the other replies' range, allowing for ``trim`` attackers.

        There are none unless the strategy could weight updates by them: QFedAvg by its loss, or user code by any value.
        Labels, such as ids and flags, stay as they are.
        """
        core, accepted = self.adapter.core, decoded.validated.accepted
        # QFedAvg weights by the power q of the loss, and divides by the power q - 1. This factor changes either by 2 at most.
        weights = {core.train_loss_key: 2 ** (1 / max(1, core.q))} if isinstance(core, QFedAvg) else {}
        if not trim or not (weights or self.adapter.has_own_code):
            return []
        contents = [update.message.content for update in accepted]
        detected = outliers(
            contents, min(trim, (len(accepted) - 1) // 2), self.adapter.nodes, weights, one_model=not decoded.expected.personal
        )
        detected = [outlier for outlier in detected if not self.roster[accepted[outlier.index].node_id].trusted]
        judged = {decoded.expected.weight_key, *decoded.expected.labels}
        app_outliers = [o for o in detected if o.name not in judged and not o.label]
        return [outlier for outlier in app_outliers if self.adapter.has_own_code or outlier.name in weights]

    def _hands_differences(self) -> bool:
        """Whether the app's strategy gets model differences. Flower's optimisers, QFedAvg and DP wrappers get weights."""
        if not self.adapter.differences or self.adapter.wrapper is not None:
            return self.adapter.differences
        return self.adapter.has_own_code and not (self._compares or self.adapter.private)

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


def reject_spoilt(validated: ValidatedReplies, request: RoundRequest, trim: int) -> None:
    """Reject such replies that are not finite, or that the strategy could take for one of the round's updates, in place."""
    replies = validated.without_model if request.has_model else validated.accepted
    contents = [update.message.content for update in replies]
    reasons = {replies[i].node_id: "its numbers and arrays must be finite" for i in not_finite(contents, trim)}
    model_keys = {update.key for update in validated.accepted}
    for update in validated.without_model:
        records = update.message.content.array_records
        if any(key in model_keys or not request.model.keys().isdisjoint(record) for key, record in records.items()):
            reasons[update.node_id] = "it was sent no model, so its records and arrays must have other names than the model's"
    validated.reject(Reason.RECORDS, reasons)


def pass_on(
    adapter: StrategyAdapter, server_round: int, validated: ValidatedReplies, request: RoundRequest, policy: Policy, trim: int
) -> Combined:
    """Give the app's strategy a round of such replies, ``trim`` of them Byzantine."""
    reject_spoilt(validated, request, trim)
    shortfall = policy.shortfall(len(validated.accepted), validated.voters)
    if shortfall is not None:
        return Combined(skipped=shortfall, quorum=False)
    replies = [*(update.message for update in validated.accepted), *error_replies(validated.rejected, request.requests)]
    return adapter.attempt(
        functools.partial(adapter.aggregate_without_model, server_round, replies), request, validated.accepted
    )
