"""Streaming of a Grid's replies as they arrive, so that a slow node holds up no other."""

from __future__ import annotations

import contextlib
import math
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_robustcomp.defence.measurements import listed
from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.report import UNAVAILABLE
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals, Pace
from flwr_robustcomp.strategies.streaming.downloads import Downloads, kind_of
from flwr_robustcomp.strategies.streaming.outages import RESTART_TIME, Outages
from flwr_robustcomp.strategies.streaming.slow_nodes import SlowNodes
from flwr_robustcomp.strategies.streaming.stream import Stream
from flwr_robustcomp.wire.bundle import has_bundles, unbundled
from flwr_robustcomp.wire.flower import LOG, Metadata, envelope
from flwr_robustcomp.wire.flower.announced import (
    DownloadLimit,
    make_id_secret,
    offline_reply,
)
from flwr_robustcomp.wire.flower.grids import grids_in, is_local, is_simulated, online_since
from flwr_robustcomp.wire.flower.stopping import ending_if_stopped

TICKET = "robustcomp-"
"""Prefix of the id of a message that the Grid has not taken, such as one that is held for a busy node."""

_LOST = 3
"""Rounds stop waiting for a node once it has missed this many requests in a row, training and evaluation together."""

_ASYNCHRONOUS = "robustcomp.arrivals.asynchronous = true lets slow nodes count without holding up the others"

OnLate = Callable[[Metadata, Message], bool]
"""Callback for a request and its late reply; returns whether the reply was still usable."""


@dataclass(frozen=True, slots=True)
class _Request:
    """An unanswered request: when it was sent, when its round ended, and how many seconds the round allowed."""

    metadata: Metadata
    sent_at: float
    left_at: float
    allowed: float
    on_late: OnLate | None


class Overdue:
    """Tracks unanswered requests: which nodes are busy, and which are too slow to wait for.

    Late replies are fetched in any case, because the SuperLink would keep them for hours. ``clock`` tells the time, and
    ``advice`` ends the warning about a slow node.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic, advice: str = "") -> None:
        self._clock, self._advice = clock, advice
        self.label: Callable[[int], str] = str  # names a node in the log
        self._open: dict[str, _Request] = {}
        self._came: dict[int, float] = {}
        self._queued: dict[int, list[_Request]] = {}
        # By node and kind of message: a quick evaluation does not show that a node trains in time.
        self._misses: defaultdict[int, Counter[str]] = defaultdict(Counter)
        self._reported: set[int] = set()
        self.slow_nodes: defaultdict[str, SlowNodes] = defaultdict(SlowNodes)  # by kind of message

    def add(
        self,
        requests: Mapping[str, Metadata],
        sent_at: Mapping[str, float] | None = None,
        allowed: float = math.inf,
        on_late: OnLate | None = None,
    ) -> None:
        """Start tracking the requests still unanswered at a round's end. ``allowed`` was its time limit in seconds.

        ``requests`` and their send times ``sent_at`` are keyed by message id. ``on_late`` is called with each late reply.
        """
        now = self._clock()
        for message_id, metadata in requests.items():
            self._open[message_id] = request = _Request(metadata, (sent_at or {}).get(message_id, now), now, allowed, on_late)
            self._queued.setdefault(metadata.dst_node_id, []).append(request)
            self.missed(metadata)

    def missed(self, request: Metadata) -> None:
        """Count a request that was not answered in its round."""
        self._misses[request.dst_node_id][kind_of(request)] += 1

    def answered(self, request: Metadata, reply: Message) -> None:
        """Record a reply that came in its round."""
        self._queued.pop(request.dst_node_id, None)  # nodes work in order, so older requests were lost
        if _is_of_the_node(reply):
            del self._misses[request.dst_node_id][kind_of(request)]
        else:
            self.missed(request)

    def lost(self, node_id: int, kind: str = "train") -> bool:
        """Whether to stop waiting for a node: it missed `_LOST` requests in a row, at least one of message type ``kind``."""
        return self._misses[node_id][kind] > 0 and self._misses[node_id].total() >= _LOST

    def busy(self, node_id: int, retry_after: float) -> bool:
        """Whether a node is still working on an earlier round.

        A message can get lost unnoticed. So a request is given up after ``retry_after`` seconds, the next one after twice as
        many, and so on.
        """
        queued = self._queued.get(node_id, [])
        return bool(queued) and self._clock() < queued[-1].left_at + retry_after * 2.0 ** (len(queued) - 1)

    def free_restarted(self, grid: Grid) -> None:
        """Stop counting a node as busy if it has reconnected since its last request.

        A node that restarts loses its message. The SuperLink reports that only if it is polled while the node is offline.
        """
        for node, since in online_since(grid).items() if self._queued else ():
            if node in self._queued and self._queued[node][-1].metadata.created_at < since:
                del self._queued[node]

    def requests(self) -> dict[str, Metadata]:
        """Return the requests that may still be answered, by message id: a message lives no longer than its TTL."""
        now = time.time()
        for message_id, request in list(self._open.items()):
            if request.metadata.created_at + request.metadata.ttl <= now:
                self._close(message_id)
        return {message_id: request.metadata for message_id, request in self._open.items()}

    def took(self, reply: Message) -> bool:
        """If a reply answers an overdue request, record it as late and return True."""
        if reply.metadata.reply_to_message_id not in self._open:
            return False
        request, now = self._close(reply.metadata.reply_to_message_id), self._clock()
        node, kind, seconds = request.metadata.dst_node_id, kind_of(request.metadata), now - request.sent_at
        used = request.on_late is not None and request.on_late(request.metadata, reply)
        if not _is_of_the_node(reply):
            return True
        if not reply.has_error():
            self.slow_nodes[kind].record_reply(node, seconds)
        if used:
            self._misses[node].clear()
        elif seconds <= request.allowed:
            del self._misses[node][kind]
        elif node not in self._reported:
            self._reported.add(node)
            LOG.warning(
                "\t> node %s took %.0f s to %s and rounds wait %.0f s, so it misses rounds. To always wait, set "
                "robustcomp.arrivals.straggler_factor = 0 (None in Python), and any deadline or timeout above its time%s",
                *(self.label(node), seconds, kind, request.allowed, self._advice),
            )
        if kind == "train" and not reply.has_error():
            self._came[node] = now - request.left_at
        return True

    def _close(self, message_id: str) -> _Request:
        request = self._open.pop(message_id)
        node = request.metadata.dst_node_id
        if node in self._queued and self._queued[node][-1] is request:
            del self._queued[node]
        return request

    def came(self) -> dict[int, float]:
        """Return and clear the delays of late training replies: by node id, the seconds from the round's end to the reply."""
        came, self._came = self._came, {}
        return came


def ensure_id(message: Message) -> str:
    """Return a message's id. One that the Grid has not taken gets a ticket, in place."""
    return message.metadata.message_id or envelope(message, TICKET + uuid.uuid4().hex).message_id


def _is_of_the_node(reply: Message) -> bool:
    """Whether a reply comes from the node, rather than being the SuperLink's error for an unavailable node or reply."""
    return not (reply.has_error() and reply.error.code in UNAVAILABLE)


_SHORTEST, _LONGEST, _SHARE = 0.05, 3.0, 0.05
"""The pause between polls is ``_SHARE`` of the round's elapsed time, clamped to [``_SHORTEST``, ``_LONGEST``] seconds."""

_IDLE = 0.5
"""Cap in seconds on the back-off after a poll that finds no reply. That back-off is 20 times the poll's duration."""

_REST = 0.005
"""Between polls for replies, pause this many seconds per network request made, so that the SuperLink can serve its nodes."""

_LEAST = 60.0
"""Minimum seconds to wait for stragglers; long enough for the SuperLink to notice a lost SuperNode."""

_RETRY = 3600.0
"""A node that has not replied gets no new message for this many seconds, or for the run's timeout if that is longer."""

_SLOW = 3.0
"""The log suggests asynchronous mode if a round takes this multiple of the median reply time, and at least a minute."""


class Link:
    """The state that the streams of one run on ``grid`` share.

    ``largest`` returns the current size limit of a reply, and ``bundle`` pre-processes the messages.

    There is no streaming if the wrapped Grid overrides `send_and_receive` but not `push_messages`, or has a true attribute
    ``whole_rounds``. Its own `send_and_receive` is then called, with the deadline of ``arrivals`` as the timeout.
    """

    def __init__(
        self,
        grid: Grid,
        arrivals: Arrivals,
        largest: Callable[[], DownloadLimit],
        bundle: Callable[[Sequence[Message]], list[Message]],
    ) -> None:
        self.grid, self.arrivals, self.streams = grid, arrivals, not _has_its_own_way(grid)
        self.clock: Callable[[], float] = getattr(grid, "virtual_clock", time.monotonic)
        self.overdue = Overdue(self.clock, "" if arrivals.staleness_limit else f"; {_ASYNCHRONOUS}")
        self.downloads = Downloads(grid, largest)
        self.bundle = list if hasattr(grid, "virtual_clock") else bundle  # a simulated adversary reads no bundles
        self.first, self.advised = True, arrivals.asynchronous
        allowed = f"false with {type(grid).__name__}, whose own send_and_receive waits for all: wrap strategy.begin(grid)"
        require(self.streams or not arrivals.asynchronous, "arrivals.asynchronous", True, allowed)
        if not self.streams and (arrivals.surplus or not any(map(is_simulated, grids_in(grid)))):
            LOG.warning(
                "%s has its own send_and_receive: arrivals.straggler_factor and arrivals.surplus are off, "
                "and a deadline is passed as its timeout. If it wraps a Grid, wrap strategy.begin(grid) instead",
                type(grid).__name__,
            )


class GridStream(Stream):
    """A round's replies, pulled from a Grid as they arrive, until the deadline or ``timeout`` (None for no limit).

    Nodes may start slowly, so round 1 waits up to ``timeout`` for its first reply. If that comes after the deadline, the
    deadline is counted again from then. The Grid is polled, unless it has a ``wait_for_any`` method to block on. The reader of
    a ``polled`` stream gets an empty batch after each poll, and makes the pauses itself.

    The wait for stragglers ends at `Arrivals.straggler_factor` times the time that a majority took. Any majority includes an
    honest node. So a Byzantine minority can neither prolong the run further, nor cut off a node that is within that factor of
    the fastest honest one. `SlowNodes` moves unused time to rounds that wait for slower nodes, unless the user's `Arrivals`
    deal with late replies. Only a round on a SuperLink that would otherwise be lost waits `RESTART_TIME` longer.

    Attributes
    ----------
    pace : Pace
        How long the round waits for each node. Set it before the first `push`.
    on_late : callable or None
        Called with each request and reply that arrives after the round.
    """

    def __init__(self, link: Link, timeout: float | None, *, polled: bool = False) -> None:
        self._grid, self._downloads, self._bundle, self._overdue = link.grid, link.downloads, link.bundle, link.overdue
        self._link, self._clock, self._polled, arrivals = link, link.clock, polled, link.arrivals
        self.pace = Pace()
        self.on_late: OnLate | None = None
        self._outages: Outages | None = None
        untimed = is_simulated(self._grid) and not hasattr(self._grid, "virtual_clock")  # slow only if the machine is busy
        self._factor = None if untimed else arrivals.straggler_factor
        self._retry_after = 0.0 if untimed and not arrivals.asynchronous else max(timeout or 0.0, _RETRY)
        # Such rounds leave nodes behind that are about to finish.
        self._wait_for_busy = arrivals.cuts or arrivals.staleness_limit > 0
        limit = arrivals.limit(timeout)
        first, link.first = timeout if link.first else limit, False
        self._begun = self._clock()
        self._timeout = math.inf if limit is None else limit
        self._end = self._begun + (math.inf if first is None else first)
        self._patience_ends = math.inf  # until most nodes have replied
        self._slow_nodes = SlowNodes()  # the run's, from the first push on
        self._slow: set[int] = set()  # the nodes for which the round may exceed its straggler limit
        self._resting: set[int] = set()  # the slow nodes that sit the round out
        self._seconds: dict[int, float] = {}  # how long each node took for its last reply
        self._waiting: dict[str, Metadata] = {}
        self._sent_at: dict[str, float] = {}
        self._replied: set[int] = set()
        self._answered: set[int] = set()  # the nodes whose last reply counts towards the pace
        self._pushed = 0  # how many messages, the held ones included
        self.pace_took = math.inf  # seconds, once enough nodes have answered or the round has ended
        self.polls = 0
        self.closed = False
        self.held: list[Message] = []  # messages to nodes that are busy or in reserve; each is sent later, or never
        self.unanswered: set[int] = set()  # the nodes that are working on their message
        self.arrived: dict[int, float] = {}  # when each node replied, by `time.monotonic`

    @property
    def _has_most(self) -> bool:
        """Whether more than half of the round's nodes have replied, ignoring those to which the Grid failed to send."""
        return len(self._replied) - len(self._replied & self.unanswered) > len(self._waiting) + len(self.held)

    @property
    def _is_short(self) -> bool:
        """Whether a round on a SuperLink would be lost without nodes that may yet answer."""
        return self._outages is not None and self._outages.are_needed(self._answered, self._pending())

    def follow_outages(self, needed: int, on_resend: Callable[[Message], None]) -> None:
        """Before the first `push`, have `Outages` send messages again. A node that stays away is late, and not rejected."""
        self._outages = Outages(self._grid, self._clock, needed, on_resend)

    def push(self, messages: Sequence[Message]) -> None:
        """Send messages, or hold them while their nodes are busy. Messages that the Grid fails to send are not awaited."""
        if not self._pushed:
            self._overdue.free_restarted(self._grid)
            if messages and self._factor is not None and not self._wait_for_busy:
                self._plan_for_slow_nodes(messages)
        self._pushed += len(messages)
        self.held += messages
        self._send([message for message in messages if self._is_free(message) and not self._is_reserve(message)])

    def _plan_for_slow_nodes(self, messages: Sequence[Message]) -> None:
        """Make the slow nodes that sit out the reserve, which is asked only if the round lacks a majority."""
        self._slow_nodes = self._overdue.slow_nodes[kind_of(messages[0].metadata)]
        nodes = {message.metadata.dst_node_id for message in messages}
        self._resting = set(filter(self._slow_nodes.sits_out, self._slow_nodes.among(nodes, self._timeout)))
        if self._resting:
            needed = 0 if self._outages is None else self._outages.needed
            fewest = max(len(nodes) // 2 + 1, needed)
            self.pace = replace(self.pace, fewest=fewest, reserve=self._resting, stalled_after=self._slow_nodes.limit)

    def _is_free(self, message: Message) -> bool:
        return not self._overdue.busy(message.metadata.dst_node_id, self._retry_after)

    def _is_reserve(self, message: Message) -> bool:
        return (node := message.metadata.dst_node_id) in self.pace.reserve and node not in self._replied

    def _send_held(self) -> None:
        """Send to the nodes that have become free, but only to as many of the reserve as it takes to set the pace."""
        if self._outages is not None and (again := self._outages.returned()):
            LOG.info("\t> back online, and asked again: %s", self._listed(message.metadata for message in again))
            self._send(again)
        self._send([message for message in self.held if self._is_free(message) and not self._is_reserve(message)])
        if self.pace.reserve and (lacking := self._lacking()):
            wanted = None if self._clock() >= self._stalls_at() else max(0, lacking - len(self._waiting))
            self._send(list(filter(self._is_free, self.held))[:wanted])

    def _stalls_at(self) -> float:
        """Return the clock time at which the whole reserve is called. That leaves it at least half of the round's time."""
        if not (self.pace.reserve and self._waiting):
            return math.inf
        oldest = min(self._sent_at[key] for key in self._waiting)
        return min(oldest + self.pace.stalled_after, (self._begun + self._end) / 2)

    def _send(self, messages: list[Message]) -> None:
        going = set(map(id, messages))
        self.held = [message for message in self.held if id(message) not in going]
        if messages and not is_local(self._grid):
            for message in messages:
                make_id_secret(message)
        with ending_if_stopped():
            ids = list(self._grid.push_messages(self._bundle(messages))) if messages else []
        self._downloads.take_over(ids)
        if len(ids) != len(messages):  # some were left out, and the others have their ids
            by_id = {message.metadata.message_id: message for message in messages}
            messages = [by_id[key] for key in ids]
        sent = {key: message.metadata for key, message in zip(ids, messages, strict=True) if key}
        self._waiting.update(sent)
        if self._outages is not None:
            self._outages.follow(dict(zip(ids, messages, strict=True)))
        self.unanswered.update(request.dst_node_id for request in sent.values())
        self._slow |= self._slow_nodes.among(self.unanswered, self._timeout)
        self._sent_at.update(dict.fromkeys(sent, self._clock()))

    def stop(self) -> None:
        """End the stream after the current poll."""
        self._end = -math.inf

    def bursts(self) -> Iterator[list[Message]]:
        """Yield batches of replies until none is awaited or the time is up."""
        drained = False
        try:
            while self._awaits_replies():
                looked, waiting, pushed = self._clock(), len(self._waiting), self._pushed
                over = looked >= self._end  # checked before the poll, so that it finds all timely replies
                with ending_if_stopped():
                    yield from self._look()
                self._set_limits()
                in_vain = self._clock() - looked if len(self._waiting) == waiting else 0.0
                if over or self._end == -math.inf or not self._awaits_replies():
                    break
                self._send_held()
                if self._pushed > pushed:  # after a resend, poll again at once
                    continue
                self.polls += 1
                if self._polled:
                    yield []
                if not (more := self._more_may_come(in_vain)) and drained:
                    break
                drained = not more  # one more look: a Grid may have received replies while others were pulled
        finally:
            self.close()

    def _lacking(self) -> int:
        pending = {request.dst_node_id for request in self._pending()}
        return self.pace.lacking(len(self._answered - pending), len(pending), len(self._replied - self._answered - pending))

    def _set_limits(self) -> None:
        """Fix the pace and the straggler limit once enough nodes have replied. A request for a resend is no reply."""
        took = self._clock() - self._begun
        if not self._lacking():
            self.pace_took = min(self.pace_took, took)
        if self._factor is not None and self._has_most:
            self._patience_ends = min(self._patience_ends, self._begun + max(_LEAST, self._factor * took))
        if not self._is_short or self._clock() >= self._patience_ends + RESTART_TIME:  # a killed node looks like a straggler
            awaits_slow = any(request.dst_node_id in self._slow for request in self._waiting.values())
            savings = self._slow_nodes.savings if awaits_slow else 0.0
            self._end = min(self._end, self._patience_ends + savings)

    def close(self) -> None:
        """Log why the round goes on without some nodes, and register their unanswered requests as overdue."""
        if self.closed:
            return
        self.closed = True
        for message in self.held:  # an app's loop may answer for an offline node, by the message's id
            ensure_id(message)
        if self._awaits_replies() and self._patience_ends == self._end < math.inf:
            waited = f"{self._end - self._begun:.0f} s, {self._factor:g} times what most nodes took and {_LEAST:g} s at least"
            LOG.warning("\t> the round went on after %s (arrivals.straggler_factor)", waited)
        took = self._clock() - self._begun
        if self._patience_ends < math.inf:
            self._slow_nodes.record_round(self._patience_ends - self._begun, took)
        for node, seconds in self._seconds.items():
            self._slow_nodes.record_reply(node, seconds)
        if self._factor is not None and not self._link.advised and took >= max(_LEAST, _SLOW * self.pace_took):
            self._link.advised = True
            LOG.info("\t> the round took %.0f s, and half of the nodes %.0f s: %s", took, self.pace_took, _ASYNCHRONOUS)
        unsent = [message.metadata for message in self.held if self._limit_of(message.metadata) == math.inf]
        if resting := [request for request in unsent if request.dst_node_id in self._resting]:
            LOG.info("\t> sent nothing, too slow for every round to wait: %s", self._listed(resting))
        if busy := [request for request in unsent if request.dst_node_id not in self._resting]:
            LOG.info("\t> sent nothing, still busy with an earlier round: %s", self._listed(busy))
        if slow := list(filter(self._is_lost, self._waiting.values())):
            LOG.info("\t> not waited for, late three times in a row: %s", self._listed(slow))
        for request in busy if self._wait_for_busy else ():
            self._overdue.missed(request)
        self._overdue.add(self._waiting, self._sent_at, min(self._timeout, self._patience_ends - self._begun), self.on_late)
        self._waiting, self.pace_took = {}, min(self.pace_took, took)

    def _listed(self, requests: Iterable[Metadata]) -> str:
        nodes = sorted({request.dst_node_id for request in requests})
        return listed([self._overdue.label(node) for node in nodes])

    def _pull(self) -> Iterator[list[Message]]:
        """Yield the replies that have come, and then an error for each request whose node has gone without a reply."""
        if self._outages is not None and self._outages.refresh() and self.held:
            self._overdue.free_restarted(self._grid)
        gone = [] if self._outages is None else self._outages.interrupted(self._waiting)  # first, so that a last reply is found
        yield from self._downloads.pull({**self._waiting, **self._overdue.requests()})
        unanswered = [request for request in gone if request.message_id in self._waiting]
        yield list(map(offline_reply, filter(self._downloads.give_up, unanswered)))

    def _is_outage(self, reply: Message) -> bool:
        """If a reply only reports an outage, stop waiting for its request and return True."""
        key = reply.metadata.reply_to_message_id
        if self._outages is None or key not in self._waiting or not self._outages.took(reply):
            return False
        self.unanswered.discard(node := self._waiting.pop(key).dst_node_id)
        waits = f"; the round needs more replies, and waits up to {RESTART_TIME:g} s" if self._is_short else ""
        LOG.info("\t> node %s has been offline, and has lost its message%s", self._overdue.label(node), waits)
        return True

    def _look(self) -> Iterator[list[Message]]:
        for batch in self._pull():
            for reply in batch:
                with contextlib.suppress(Exception):  # a malformed bundle stays, for screening to reject
                    if has_bundles(reply.content):
                        reply.content = unbundled(reply.content, self._downloads.largest().besides)
            came = [reply for reply in batch if not (self._overdue.took(reply) or self._is_outage(reply))]
            if came:
                now = self._clock()
                for reply in came:
                    if (request := self._waiting.pop(reply.metadata.reply_to_message_id, None)) is not None:
                        self._overdue.answered(request, reply)
                        self._replied.add(node := request.dst_node_id)
                        self.arrived[node] = time.monotonic()
                        if not reply.has_error():
                            self._seconds[node] = now - self._sent_at[reply.metadata.reply_to_message_id]
                        (self._answered.add if self.pace.is_answer(reply) else self._answered.discard)(node)
                        self.unanswered.discard(node)
                begun = self._begun if now <= self._begun + self._timeout else now
                self._end = min(self._end, begun + self._timeout)
                yield came

    def _pending(self, *, busy: bool = True) -> list[Metadata]:
        return [*self._waiting.values(), *(message.metadata for message in self.held if busy)]

    def _awaits_replies(self) -> bool:
        return self._awaited_until() > self._clock()

    def _awaited_until(self) -> float:
        """Return the clock time until which to wait for replies. Once most have come, habitually late nodes are ignored."""
        until, has_most = -math.inf, self._has_most
        if self._outages is not None:
            until = self._outages.awaited_until(self._answered, self._pending())
        for request in self._pending(busy=self._wait_for_busy or not has_most or self._is_short):
            if (limit := self._limit_of(request)) < math.inf:
                until = max(until, limit)
            elif not (has_most and self._is_lost(request)):
                return math.inf
        return until

    def _limit_of(self, request: Metadata) -> float:
        """Return the clock time at which the pace leaves a request behind; infinite while the round needs its reply."""
        if (factor := self.pace.patience(request.dst_node_id)) is None:
            return math.inf
        return self._begun + max(self.pace_took, min(factor * self.pace_took, self.pace.stalled_after))

    def _is_lost(self, request: Metadata) -> bool:
        node = request.dst_node_id
        return self._factor is not None and node not in self._slow and self._overdue.lost(node, kind_of(request))

    def _more_may_come(self, in_vain: float) -> bool:
        """Pause, then return whether to poll again. ``in_vain`` is the last poll's duration if it found no reply, else 0."""
        now, stalls = self._clock(), self._stalls_at()
        left = max(0.0, min(self._end, self._awaited_until(), stalls if stalls > now else math.inf) - now)
        if (wait := getattr(self._grid, "wait_for_any", None)) is not None:
            timeout = None if left == math.inf else left
            return bool(wait([*self._waiting, *self._overdue.requests()] if self.held else [*self._waiting], timeout))
        pause = max(_SHORTEST, _SHARE * (now - self._begun), _REST * self._downloads.requests)
        if not self._polled:
            time.sleep(min(left, _LONGEST, max(pause, min(in_vain / _SHARE, _IDLE))))
        return True


def _has_its_own_way(grid: Grid) -> bool:
    """Whether a Grid has a custom `send_and_receive`, which streaming through push and pull would bypass."""
    if getattr(grid, "whole_rounds", False) or not isinstance(grid, Grid):  # a duck-typed Grid may lack push and pull
        return True
    sends, pushes = (
        next(i for i, cls in enumerate(type(grid).__mro__) if name in vars(cls))
        for name in ("send_and_receive", "push_messages")
    )
    return sends < pushes
