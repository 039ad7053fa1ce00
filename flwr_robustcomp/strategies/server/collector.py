"""`Collector`, the one path of a run's replies: training or evaluation, timely or late, streamed or pulled."""

from __future__ import annotations

import functools
import math
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_robustcomp.randomness import secret_seed
from flwr_robustcomp.strategies.downlink.encoder import DownlinkEncoder, Sent
from flwr_robustcomp.strategies.flower.dense_replies import mark_packed
from flwr_robustcomp.strategies.flower.private import PRIVATE
from flwr_robustcomp.strategies.replies.evaluation import EvaluationReceiver
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.streaming.arrivals import GRACE, Arrivals, Pace
from flwr_robustcomp.strategies.streaming.downloads import kind_of
from flwr_robustcomp.strategies.streaming.grid import GridStream, Link
from flwr_robustcomp.strategies.streaming.run_grid import RunGrid
from flwr_robustcomp.wire.flower import LOG, Metadata
from flwr_robustcomp.wire.flower.callers import callers
from flwr_robustcomp.wire.flower.grids import grids_in, has_superlink, is_simulated

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.replies.stale_updates import StaleUpdates


Reader = Callable[[str], str | None]
"""Given "train" or "evaluate", returns the name of the user's class that overrides the aggregation of those replies.

Such a class reads the replies before they are validated. The result is None if there is no such class.
"""

_STALLED = 3.0
"""Evaluation turns to the slow nodes once a node has been silent for this multiple of the pace of training."""


class _Transport(Protocol):
    """The parts of a `Transport` that a `Collector` uses. A checkpoint may replace them after the run has begun."""

    arrivals: Arrivals
    receiver: UpdateReceiver
    evaluation: EvaluationReceiver
    downlink_encoder: DownlinkEncoder


@dataclass
class Collected:
    """The progress of a round's training or evaluation."""

    kind: str = ""
    needed: int = 0  # on a SuperLink, the fewest answers with which the round counts
    unsent: set[int] = field(default_factory=set)  # the nodes whose message has not reached the run's Grid
    enough: int | None = None  # how many nodes must answer, if a surplus need not
    answered: set[int] = field(default_factory=set)
    streams: list[GridStream] = field(default_factory=list)  # several, if the loop sends in batches
    listed: bool = False  # whether the replies were handed out in lists
    withheld: GridStream | None = None  # the stream that goes to the strategy past Flower's loop
    arrived: dict[int, float] = field(default_factory=dict)  # when each node replied, by `time.monotonic`
    behind: dict[int, Sent] = field(default_factory=dict)  # the requests that are still being worked on, by node
    busy: set[int] = field(default_factory=set)  # the nodes that are working on this request or an earlier one


class Collector:
    """Sends the rounds' messages on a `RunGrid`, and collects their replies for a `Transport`. It lasts for one run.

    With ``whole``, or if the app's code reads them (``reader``), replies are handed out as a list, as Flower does.
    """

    _grid: weakref.ref[RunGrid]  # weak, because pending downloads are cancelled once the run's Grid is freed

    def __init__(self, transport: _Transport, link: Link, *, whole: bool, reader: Reader) -> None:
        self._transport, self._whole, self._reader = transport, whole, reader
        self.overdue, self._streams = link.overdue, link.streams
        self.bypassed = False  # whether a round's messages were sent on another Grid
        self.stale_updates: StaleUpdates | None = None
        if transport.arrivals.staleness_limit:
            from flwr_robustcomp.strategies.replies import stale_updates  # noqa: PLC0415 - the default needs none

            self.stale_updates = stale_updates.StaleUpdates(transport.arrivals, 0 if is_simulated(link.grid) else secret_seed())
        self._now = Collected()
        self._slow: set[int] = set()  # the nodes that the last training went on without
        self._training_pace = math.inf
        self._spills = transport.arrivals.memory_limit is not None
        if whole:
            self._warn_of_lists()

    def open(self, link: Link, timeout: float | None) -> Grid:
        """Return the run's Grid."""
        self._grid = weakref.ref(grid := RunGrid(link, self, timeout))
        return grid

    def serves(self, grid: Grid) -> bool:
        """Whether a Grid is the run's, or wraps it."""
        return any(layer is self._grid() for layer in grids_in(grid))

    def expect(self, kind: str, needed: Callable[[], int]) -> None:
        """Prepare for a round's messages of type ``kind``. ``needed`` returns the fewest answers with which it counts."""
        self.close()
        self._now = Collected(kind)
        if (grid := self._grid()) is not None and has_superlink(grid):
            self._now.needed = 1 if self._transport.arrivals.asynchronous else needed()  # late nodes have stand-ins

    def owns(self, message: Message) -> bool:
        """Whether a message is one of the current round's, and has not been sent."""
        now, request = self._now, message.metadata
        return kind_of(request) == now.kind and request.dst_node_id in (now.unsent if now.streams else self._asked)

    @property
    def _asked(self) -> frozenset[int]:
        return (self._transport.receiver.expected if self._now.kind == "train" else self._transport.evaluation).nodes

    def send(self, stream: GridStream, messages: Sequence[Message]) -> None:
        """Send messages of the round on a stream."""
        now, transport, receiver = self._now, self._transport, self._transport.receiver
        if not now.streams:
            now.unsent, arrivals = set(self._asked), transport.arrivals
            now.enough = arrivals.fewer(len(now.unsent)) if now.kind == "train" else transport.evaluation.enough(arrivals)
            if now.kind == "train" and self.stale_updates is not None:
                self.stale_updates.enter_round(receiver.round_, receiver.expected)
        if stream not in now.streams:
            now.streams.append(stream)
            stream.pace, stream.on_late = self._pace(), functools.partial(self._take_late, receiver.round_, now.behind)
            if now.needed:
                traffic = transport.downlink_encoder.traffic
                stream.follow_outages(now.needed, lambda again: traffic.count([again], ()))
        now.unsent.difference_update(message.metadata.dst_node_id for message in messages)
        stream.push(messages)

    def _pace(self) -> Pace:
        """Return how long the round waits. Evaluation spares the slow nodes where it can, as it would delay their training."""
        if self.stale_updates is None or not self._transport.arrivals.asynchronous:
            return Pace()
        if self._now.kind == "train":
            return Pace(self.stale_updates.patience)
        evaluation, slow = self._transport.evaluation, self._slow
        stalled_after = _STALLED * self._training_pace
        return Pace(lambda node: 1.0 if node in slow else GRACE, evaluation.is_answer, evaluation.fewest, slow, stalled_after)

    def _take_late(self, round_: int, behind: dict[int, Sent], request: Metadata, reply: Message) -> bool:
        """Read a reply that missed round ``round_``; return whether its node still keeps up with the run."""
        held = [message for stream in self._now.streams for message in stream.held]
        sent = behind.pop(request.dst_node_id, None)
        if sent is not None and not self._transport.downlink_encoder.read_late(reply, sent, held):
            return self.stale_updates is not None
        if kind_of(request) != "train":
            return self._transport.arrivals.asynchronous
        label = self._transport.downlink_encoder.label(request.dst_node_id)
        return self.stale_updates is not None and self.stale_updates.take_late(round_, request, reply, label)

    def deliver(self, stream: GridStream, *, to_loop: bool) -> Iterable[Message]:
        """Return the stream itself if only the strategy reads it, and otherwise a list of its replies.

        Flower's loop would make a list of a stream. So in our own ``start`` it gets nothing, and `collect` reads the stream.
        """
        now = self._now
        is_shared = self._whole or now.listed or now.unsent or self._reader(now.kind) is not None
        if is_shared or _is_private_start() or (to_loop and not _is_our_start()):
            return [reply for replies in self.read(stream) for reply in replies]
        if to_loop:
            now.withheld = stream
            return []
        return stream

    def read(self, stream: GridStream) -> Iterator[list[Message]]:
        """Yield the stream's replies in batches, ready for the app's code."""
        now, transport = self._now, self._transport
        now.listed, training = True, now.kind == "train"
        if training:
            self._warn_of_lists()
        for replies in transport.downlink_encoder.answered(stream):
            if now.enough is not None:  # fast invalid replies must not end a round
                counts = transport.receiver.is_answer if training else transport.evaluation.is_answer
                now.answered.update(reply.metadata.src_node_id for reply in replies if counts(reply))
                if len(now.answered) >= now.enough:
                    stream.stop()
            if training and (name := self._reader(now.kind)) is not None:
                mark_packed(replies, name)
            yield replies

    def _warn_of_lists(self) -> None:
        if self._spills:
            LOG.warning("arrivals.memory_limit is off: the run's start or aggregate_train gets all replies as a list")
        self._spills = False

    def collect(self, replies: Iterable[Message]) -> Iterable[Message]:
        """Return the nodes' replies among those that the loop passed on. A stream resends the model while it is read."""
        now, grid = self._now, self._grid()
        if now.withheld is not None:
            replies = now.withheld
        if now.listed:
            return (reply for reply in replies if grid is None or not grid.is_placeholder(reply))
        if now.kind and self._asked and not now.streams and self._streams and not self.bypassed:
            self.bypassed = True
            LOG.warning(
                "Deadlines and the straggler cut-off are off, because the round's messages were not sent on "
                "the Grid from strategy.begin(grid), which start is given"
            )
        return self._transport.downlink_encoder.collect(replies)

    def close(self) -> Collected:
        """Go on without the replies that have not come, and return the round's final state."""
        done, self._now, encoder = self._now, Collected(), self._transport.downlink_encoder
        if (grid := self._grid()) is not None:
            grid.end_round()
        for stream in done.streams:
            stream.close()
            encoder.take_back(stream.held)
            done.arrived |= stream.arrived
            done.behind |= encoder.leave_behind(stream.unanswered, will_arrive=self._transport.arrivals.asynchronous)
            done.busy |= {*stream.unanswered, *(message.metadata.dst_node_id for message in stream.held)}
            if done.kind == "train":
                self._slow, self._training_pace = done.busy, stream.pace_took
        return done


def _is_private_start() -> bool:
    """Whether Flower's ``start`` is running for a privacy wrapper, which may read the replies before it passes them on."""
    _, strategy = next(callers("flwr", {"start"}), ("", None))
    return isinstance(strategy, PRIVATE)


def _is_our_start() -> bool:
    """Whether Flower's ``start`` is running for a strategy of this package, and not for a wrapper around one."""
    _, strategy = next(callers("flwr", {"start"}), ("", None))
    return any(cls.__module__.startswith("flwr_robustcomp.") for cls in type(strategy).__mro__)
