"""`Protected`: a user's strategy behind compression and a defence, as `configured_strategy` builds it."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result, Strategy

from flwr_robustcomp import wire
from flwr_robustcomp.flower import UNKNOWN_ERROR, error_reply
from flwr_robustcomp.strategies.base import CompressedStrategy
from flwr_robustcomp.strategies.defended import Defended
from flwr_robustcomp.strategies.flower.builtin import layers_of, start_arguments, starts_itself
from flwr_robustcomp.strategies.flower.dense_replies import (
    ask_readably,
    for_numpy,
    model_key,
    reply_content,
    warn_of_updates,
    with_content,
)
from flwr_robustcomp.strategies.flower.private import check_model, is_clipped, is_private, leave_out
from flwr_robustcomp.strategies.flower.stateful import check_state, stateful
from flwr_robustcomp.strategies.hosting import Facade, WayLog, inherited
from flwr_robustcomp.strategies.packed_strategy import begun_arguments
from flwr_robustcomp.strategies.replies.common import Update
from flwr_robustcomp.strategies.replies.evaluation import Evaluation
from flwr_robustcomp.strategies.replies.screening import Screened
from flwr_robustcomp.strategies.running import Combined, combine_by, standing_in, sum_up_by

__all__ = ["Protected", "server_of"]


class Protected(Facade, Strategy):
    """Run a strategy's own code on what a defence leaves of the replies.

    The defence receives, screens and filters a round. Then ``aggregate_train`` gets the replies that were kept, with the
    defence's weights as their example counts, and an error for each rejected one. Their arrays are decoded and clipped when
    they are read. If they reach `FedAvg.aggregate_train` unchanged, that returns the defence's packed mean.

    Parameters
    ----------
    strategy : Strategy
        Of the new API. It samples, builds the messages, aggregates and runs the rounds.
    defence : CompressedStrategy
        With the same keys and sampling options. It belongs to this object from now on.
    differences : bool
        Whether the nodes reply with updates, and not with weights.
    """

    _host: _Host

    def __init__(self, strategy: Strategy, defence: CompressedStrategy, *, differences: bool = False) -> None:
        defence._host = host = _Host(strategy, defence, differences)
        vars(self).update(strategy=strategy, defence=defence, _host=host)

    def start(self, *args: Any, **options: Any) -> Result:
        """Call the strategy's ``start``, with the rounds of this object inside."""
        start, own = self.strategy.start, starts_itself(self.strategy)
        args, options = begun_arguments(self.defence, start, args, options, whole=own)
        with standing_in(self, self.strategy, self._host.replaced):
            result: Result = start(*args, **options)
        initial = start_arguments(start, args, options).get("initial_arrays")
        unmoved = isinstance(result, Result) and all(report.skipped for report in self.defence.reports)
        return self.defence._with_final_model(result, initial) if unmoved and initial else result

    def summary(self) -> None:
        """Log the settings of both."""
        self._host.method("summary")()
        self.defence.summary()

    # A strategy's own start may pass further arguments to its own methods.

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid, *args: Any, **options: Any
    ) -> Iterable[Message]:
        """Return the strategy's messages, packed."""
        self._host.further = args, options
        return self.defence.configure_train(server_round, arrays, config, grid)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message], *args: Any, **options: Any
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Defend, and let the strategy aggregate."""
        self._host.further = args, options
        return self.defence.aggregate_train(server_round, replies)

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid, *args: Any, **options: Any
    ) -> Iterable[Message]:
        """Return the strategy's messages, packed."""
        self._host.further = args, options
        return self.defence.configure_evaluate(server_round, arrays, config, grid)

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message], *args: Any, **options: Any
    ) -> MetricRecord | None:
        """Screen, and let the strategy aggregate."""
        self._host.further = args, options
        return self.defence.aggregate_evaluate(server_round, replies)

    def state(self) -> RecordDict:
        """Return what a checkpoint keeps of both."""
        return RecordDict({**stateful(self.strategy).state(), **self.defence.state()})

    def restore(self, state: RecordDict) -> None:
        """Resume from `state`."""
        stateful(self.strategy).restore(state)
        self.defence.restore(state)

    def check_state(self, state: RecordDict, model: ArrayRecord) -> None:
        """Raise `ConfigurationError` unless this is the state of a run of this model."""
        check_state(self.strategy, state, model)
        self.defence.check_state(state, model)


def server_of(strategy: Strategy) -> Strategy:
    """Return the strategy that sends and receives for this one: its defence, or itself."""
    return strategy.defence if isinstance(strategy, Protected) else strategy


class _Host:
    """Implements `Host`."""

    def __init__(self, strategy: Strategy, defence: CompressedStrategy, differences: bool) -> None:
        self._strategy, self._core, self._defence = strategy, layers_of(strategy)[-1], defence
        self._differences, self._evaluated = differences, False
        self.name = type(strategy).__name__
        self._ways = WayLog(self.name)
        self.replaced: dict[str, Callable[..., Any]] = {}
        self.further: tuple[Sequence[Any], Mapping[str, Any]] = (), {}

    def method(self, name: str) -> Callable[..., Any]:
        method: Callable[..., Any] = self.replaced.get(name) or getattr(self._strategy, name)
        if getattr(method, "__func__", None) is FedAvg.aggregate_train:  # it was bound before `inherited` changed the class
            return functools.partial(type(self._strategy).aggregate_train, self._strategy)
        return method

    def _call(self, name: str, *args: Any) -> Any:
        return self.method(name)(*args, *self.further[0], **self.further[1])

    def train_messages(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> list[Message]:
        check_model(self._strategy, wire.shared_tensors(arrays))
        return ask_readably(functools.partial(self._call, "configure_train"), server_round, arrays, config, grid)

    def evaluate_messages(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> list[Message]:
        return list(self._call("configure_evaluate", server_round, arrays, config, grid))

    def screen(self, screened: Screened) -> None:
        leave_out(screened, self._strategy, self._defence.weighted_by_key)
        if not self._differences and not self._defence.reports:
            warn_of_updates(screened.accepted, self._defence.receiver.expected)

    def sum_up(self, server_round: int, accepted: Sequence[Evaluation]) -> MetricRecord:
        aggregate = functools.partial(self._call, "aggregate_evaluate", server_round)
        key = self._defence.weighted_by_key
        metrics, worked = sum_up_by(self._core, aggregate, accepted, key, proven=self._evaluated, means=True)
        self._evaluated |= worked
        return metrics

    def combine(self, server_round: int, defended: Defended) -> Combined:
        defended.private, defended.differences = is_private(self._strategy), self._differences
        screened, defence = defended.screened, self._defence
        replies = _Replies(defended, defence.arrayrecord_key, defence.weighted_by_key, alone=is_clipped(self._strategy))
        kept = replace(screened, accepted=list(defended.updates))  # shares the list of rejections

        def aggregate(messages: list[Message]) -> Any:
            with inherited(self._core, FedAvg, "aggregate_train", functools.partial(replies.mean, self._core)):
                return self._call("aggregate_train", server_round, messages)

        result = combine_by(
            self._strategy, aggregate, replies.of, kept, defended.expected, defence.reports, defended.changed, means=True
        )
        odd = {update.node_id for update in defended.updates} - {update.node_id for update in kept.accepted}
        screened.accepted = [update for update in screened.accepted if update.node_id not in odd]
        self._ways.note(defended)
        return result


class _Replies:
    """A defended round as Flower's messages."""

    def __init__(self, defended: Defended, key: str, weight_key: str, *, alone: bool) -> None:
        self._defended, self._weight_key, self._alone = defended, weight_key, alone
        self._key = model_key(defended.updates, key)
        self._arrays: dict[int, dict[str, wire.LazyArray]] = {}

    def of(self, updates: Sequence[Update]) -> list[Message]:
        """Return a reply for each update, and then an error for each rejected reply."""
        requests = self._defended.expected.requests
        rejections = {rejection.node_id: rejection for rejection in self._defended.screened.rejected}
        return [*map(self._reply, updates)] + [
            error_reply(requests[node], Error(UNKNOWN_ERROR, f"rejected ({rejection.reason}): {rejection.detail}"))
            for node, rejection in rejections.items()
            if node in requests and node not in self._arrays
        ]

    def _reply(self, update: Update) -> Message:
        defended, record = self._defended, ArrayRecord()
        self._arrays[update.node_id] = {
            name: wire.LazyArray(tensor, functools.partial(self._read, update, name))
            for name, tensor in defended.expected.model.items()
        }
        record.update(self._arrays[update.node_id])
        content = reply_content(update.message.content, self._key, record, alone=self._alone)
        if not content.metric_records:
            content["metrics"] = MetricRecord()
        for metrics in content.metric_records.values():
            metrics[self._weight_key] = defended.sizes[update.node_id]
        return with_content(update.message, content)

    def _read(self, update: Update, name: str) -> Any:
        return self._defended.reply_of(update)[name]

    def mean(self, core: Any, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Stand in for `FedAvg.aggregate_train`."""
        replies = list(replies)
        valid = [reply for reply in replies if reply.has_content()]
        nodes = sorted(reply.metadata.src_node_id for reply in valid)
        whole = nodes == sorted(update.node_id for update in self._defended.updates)
        if not (whole and self._defended.has_mean and all(map(self._is_unchanged, valid))):
            return FedAvg.aggregate_train(core, server_round, replies)
        metrics = core.train_metrics_aggr_fn([reply.content for reply in valid], core.weighted_by_key)
        return wire.to_arrays(for_numpy(wire.shared_tensors(self._defended.mean))), metrics

    def _is_unchanged(self, reply: Message) -> bool:
        node, record = reply.metadata.src_node_id, reply.content.array_records.get(self._key, ArrayRecord())
        given = self._arrays[node]
        weights = [metrics.get(self._weight_key) for metrics in reply.content.metric_records.values()]
        same = all(record.get(name) is array and isinstance(array, wire.LazyArray) for name, array in given.items())
        return same and len(record) == len(given) and weights[:1] == [self._defended.sizes[node]]
