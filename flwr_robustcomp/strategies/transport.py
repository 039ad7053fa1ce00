"""`Transport`: sends a round's messages, and collects and validates the replies."""

from __future__ import annotations

import functools
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Strategy

from flwr_robustcomp import wire
from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.downlink import Downlink, Form
from flwr_robustcomp.downlink.records import HEADER, HELD, Header, array_bytes
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.flower import LOG, Metadata, check_internals, reply_to
from flwr_robustcomp.flower.callers import callers
from flwr_robustcomp.flower.grids import grids_in, is_simulated
from flwr_robustcomp.packing import Packing
from flwr_robustcomp.randomness import secret_seed
from flwr_robustcomp.strategies.downlink.outgoing import Outgoing
from flwr_robustcomp.strategies.flower.dense_replies import mark_packed
from flwr_robustcomp.strategies.nodes.history import LEDGER_RECORD, RunHistory
from flwr_robustcomp.strategies.nodes.sampling import Need, mark_rare_sampling
from flwr_robustcomp.strategies.nodes.trainings import training_on
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.common import Timing
from flwr_robustcomp.strategies.replies.evaluation import Evaluation, EvaluationReceiver
from flwr_robustcomp.strategies.replies.receiver import UpdateReceiver
from flwr_robustcomp.strategies.replies.screening import Screened
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.streaming.arrivals import GRACE, Arrivals
from flwr_robustcomp.strategies.streaming.grid import GridStream, Overdue, StreamingGrid

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.replies.stand_ins import StandIns

__all__ = ["Transport"]

_OFFERS = "robustcomp.offers"
"""Name of a checkpoint record whose presence marks a run in which clients may use the per-layer compressor `Arraywise`."""

_PRIVATE = "under a wrapper for differential privacy, whose noise is meant for an update that counts once"

Reader = Callable[[str], str | None]
"""Given "train" or "evaluate", returns the name of the user's class that overrides the aggregation of those replies.

Such a class reads the replies before they are validated. The result is None if there is no such class.
"""


class Transport:
    """The server's communication: it samples nodes, compresses the model, waits for the replies, and validates them."""

    _configured: tuple[Packing, Outgoing] | None = None  # the original pair, while a checkpoint overrides it
    _overdue: Overdue | None = None
    _stand_ins: StandIns | None = None
    sent_ahead = 0  # bytes of the compressed model in the evaluation since the last training round
    _asking: str | None = None  # the kind of the messages that are about to be sent
    _stream: GridStream | None = None  # of their replies, until they are aggregated
    _listed = False  # whether those were handed out as a list

    def __init__(
        self,
        receiver: UpdateReceiver,
        *,
        on_round: Callable[[RoundReport], None] | None,
        policy: Policy | None,
        downlink: Downlink | None,
        arrivals: Arrivals | None,
    ) -> None:
        require(arrivals is None or isinstance(arrivals, Arrivals), "arrivals", arrivals, "an Arrivals")
        self.arrivals = Arrivals() if arrivals is None else arrivals
        self.receiver, self.packing = receiver, receiver.packing
        name = "asynchronous" if self.arrivals.asynchronous else "late"
        changing = ", ".join(q.name for q in self.packing.changing if not isinstance(q, Arraywise))  # it can be repacked
        allowed = f"{getattr(Arrivals, name)!r} with the compressor {changing}, which changes in every round"
        require(not (self.arrivals.staleness_limit and changing), f"arrivals.{name}", getattr(self.arrivals, name), allowed)
        self.evaluation = EvaluationReceiver(receiver.weight_key, weight_required=False)
        self.history = RunHistory(on_round, policy, self.arrivals)
        self.policy = self.history.policy
        downlink = downlink.sparing(self.packing.uncompressed) if isinstance(downlink, Downlink) else downlink
        self.outgoing = Outgoing(downlink, receiver.arrays_key, self.history)

    def __getstate__(self) -> dict[str, Any]:
        """Exclude the attributes that are tied to the current run's Grid from pickling."""
        of_the_run = ("_overdue", "_stand_ins", "_asking", "_stream", "_listed")
        return {name: value for name, value in vars(self).items() if name not in of_the_run}

    def begin(self, grid: Grid, timeout: float | None, *, whole: bool | None, reader: Reader) -> Grid:
        """Return a Grid that enforces reply deadlines and download limits; see `PackedStrategy.begin` for the options."""
        if any(isinstance(layer, StreamingGrid) and layer.overdue is self._overdue for layer in grids_in(grid)):
            self.outgoing.timeout = self.arrivals.limit(timeout)
            return grid
        check_internals()
        LOG.info("How long rounds wait: %s", self.arrivals)
        limited = self.arrivals.memory_limit is not None
        whole = not limited if whole is None else whole
        if whole and limited:
            LOG.warning("arrivals.memory_limit is off: your own start or aggregate_train gets all replies as a list")
        self.outgoing.begin(self.arrivals.limit(timeout))
        deliver = functools.partial(self._deliver, whole=whole, reader=reader)
        largest, bundle = self.receiver.largest_reply, lambda messages: self.outgoing.bundle(messages)
        streaming = StreamingGrid(grid, self.arrivals, largest=largest, deliver=deliver, bundle=bundle)
        self._overdue = streaming.overdue
        if self.arrivals.staleness_limit:
            from flwr_robustcomp.strategies.replies.stand_ins import StandIns  # noqa: PLC0415 - the default needs none

            self._stand_ins = StandIns(self.arrivals, 0 if is_simulated(grid) else secret_seed())
        return streaming

    def _deliver(self, stream: GridStream, *, whole: bool, reader: Reader) -> Iterable[Message]:
        """Return the replies as a stream; or as a list, as Flower does, if ``whole`` is set or user code reads them."""
        if (kind := self._asking) is None or kind not in stream.kinds:  # the user's own messages
            return list(stream)
        self._asking, self._stream = None, stream
        if self._stand_ins is not None:
            self._expect_late(stream, kind, self._stand_ins)
        self._listed = whole or reader(kind) is not None
        if not self._listed:
            return stream
        replies: list[Message] = []
        missing = self.arrivals.fewer(stream.asked)
        for reply in self.outgoing.collect(stream):
            replies.append(reply)
            if missing is not None:  # fast invalid replies must not end a round
                missing -= len(self.receiver.screen([reply]).accepted) if kind == "train" else reply.has_content()
                if missing <= 0:
                    stream.stop()
        if kind == "train" and (name := reader(kind)) is not None:
            mark_packed(replies, name)
        return replies

    def _expect_late(self, stream: GridStream, kind: str, stand_ins: StandIns) -> None:
        """Tell the reply stream how long to wait for each node, and which callback handles replies after the deadline."""
        round_ = self.receiver.round_

        def on_late(request: Metadata, reply: Message) -> bool:
            self.outgoing.learn([reply])
            return kind != "train" or stand_ins.take_late(round_, request, reply)

        if kind == "train":
            stand_ins.enter_round(round_, self.receiver.expected)
            stream.patience, stream.on_reply, stream.on_late = stand_ins.patience, stand_ins.forget, on_late
        elif self.arrivals.asynchronous:
            stream.patience, stream.on_late = lambda node: GRACE, on_late

    def check_begun(self, grid: Grid, strategy: str, *, private: bool) -> None:
        """Warn or raise if reply deadlines cannot apply, because the run does not use the Grid from `begin`.

        Also raise for asynchronous rounds under differential privacy (``private``). ``strategy`` is a name for the message.
        """
        self._refuse_asynchronous(private, _PRIVATE)
        self._refuse_asynchronous(self._overdue is None, "unless the rounds run on strategy.begin(grid)")
        if self._overdue is not None or self.history.reports or not isinstance(grid, Grid):
            return
        wrapper = next((type(owner).__name__ for _, owner in callers("flwr", {"start"}) if isinstance(owner, Strategy)), None)
        if wrapper is None and is_simulated(grid) and not self.arrivals.cuts:
            return
        remedy = f"{wrapper or 'your loop'} runs the rounds. Give it strategy.begin(grid) in place of grid"
        remedy += f", where strategy is the {strategy}"
        if wrapper is not None and self.arrivals.cuts:
            raise ConfigurationError(f"arrivals.deadline and arrivals.surplus cannot apply, because {remedy}")
        LOG.warning("Deadlines, the straggler cut-off and download limits are off, because %s", remedy)

    def _refuse_asynchronous(self, refused: bool, where: str) -> None:
        require(not (refused and self.arrivals.asynchronous), "arrivals.asynchronous", True, f"false {where}")

    def ask_to_train(
        self,
        server_round: int,
        arrays: ArrayRecord,
        grid: Grid,
        sampling: FedAvg,
        sample: Callable[[Grid], Iterable[Message]],
        need: Need,
    ) -> list[Message]:
        """Return the messages that ``sample`` builds, with the model compressed; record the model and the sampled nodes.

        The first round raises if the options of the strategy ``sampling`` give fewer nodes than ``need`` requires.
        """
        asked = self.history.ask(server_round, grid, sampling, sample, need)
        if self.packing.may_be_unbiased:
            mark_rare_sampling(asked, len(list(grid.get_node_ids())), sampling.configrecord_key)
        self.receiver.training = training_on(grid).enter_round(server_round, arrays)
        self.receiver.resumed = isinstance(grid, Grid) and training_on(grid).resumed  # the old API counts from 1
        self.outgoing.private = any(wire.offer.offered(message.content, "clipping_norm") for message in asked[:1])
        self._refuse_asynchronous(self.outgoing.private, _PRIVATE)
        self._asking = "train" if asked else None
        asked = self.receiver.ask(server_round, arrays, asked)
        if isinstance(grid, Grid) and not any(map(is_simulated, grids_in(grid))):  # the old API has no Grid
            self.history.releases.ask(asked, sampling.configrecord_key, first=not self.history.reports)
        return self.outgoing.pack(arrays, asked, grid)

    def ask_to_evaluate(self, arrays: ArrayRecord, grid: Grid, sample: Callable[[], Iterable[Message]]) -> list[Message]:
        """Return the evaluation messages, with the model compressed. Raise if all training so far failed with the same error.

        An asynchronous run skips the nodes that were late in this round, because evaluation would delay their training.
        """
        self.history.check()
        training_on(grid).model = arrays
        late = {*self.history.reports[-1].late} if self.arrivals.asynchronous and self.history.reports else ()
        asked = self.evaluation.ask(message for message in sample() if message.metadata.dst_node_id not in late)
        self._asking = "evaluate" if asked else None
        return self.outgoing.pack(arrays, asked, grid)

    def receive(self, replies: Iterable[Message]) -> Screened:
        """Validate the training replies as they come. Nodes that the operator lists with zero examples are set aside."""
        screened = self.receiver.screen(self._collect(replies), self.arrivals)
        arrived = self.close_stream()
        screened.came = {node: arrived.get(node, read_at) for node, read_at in screened.came.items()}
        screened.timing = timing = Timing(self.receiver.asked_at, time.monotonic(), screened.came)
        screened.waited = timing.read_at - timing.asked_at if self.arrivals.cuts else None
        screened.overdue = {} if self._overdue is None else self._overdue.came()
        if self._stand_ins is not None:
            self._stand_ins.fill(screened)
        if (roster := self.history.roster) is not None:
            screened.abstentions += [update for update in screened.accepted if roster[update.node_id].examples == 0]
            screened.accepted = [update for update in screened.accepted if roster[update.node_id].examples != 0]
        return screened

    def rebase(self, screened: Screened) -> None:
        """Handle arrays that most clients overwrite instead of training, such as SCAFFOLD's control variates.

        Each update is rewritten in place as if its node had received zeros in those arrays. That needs the model that the node
        received, so once such arrays appear, the server stops substituting earlier updates for late nodes.
        """
        if self.receiver.rebase(screened, self.outgoing.model_of) and self._stand_ins is not None:
            self._stand_ins.suspend("the nodes replace some of the model's arrays")

    def receive_evaluations(self, replies: Iterable[Message]) -> list[Evaluation]:
        """Return the evaluation replies that pass validation."""
        accepted = self.evaluation.screen(self._collect(replies), self.arrivals)
        self.close_stream()
        traffic = self.outgoing.traffic
        self.sent_ahead = traffic.sent if traffic.sent < traffic.dense else 0
        return accepted

    def _collect(self, replies: Iterable[Message]) -> Iterable[Message]:
        """Return the replies. If they are still a stream, resend the model to any node that asks for it while they are read."""
        return replies if self._listed else self.outgoing.collect(replies)

    def close_stream(self) -> dict[int, float]:
        """Close the reply stream, deduct unsent messages from the traffic counts, and return each node's arrival time."""
        stream, self._stream, self._listed = self._stream, None, False
        if stream is None:
            return {}
        if stream.held:
            traffic = self.outgoing.traffic
            traffic.sent -= sum(array_bytes(message.content) for message in stream.held)
            traffic.dense -= traffic.dense * len(stream.held) // stream.asked
            traffic.forms -= Counter(_header(message).form for message in stream.held)
        if self.arrivals.asynchronous:  # a busy node's next message is packed before its reply says what it holds
            held = [(message.metadata, _header(message).target.record()) for message in stream.unanswered.values()]
            self.outgoing.learn([reply_to(request, RecordDict({HELD: record})) for request, record in held])
        return stream.arrived

    def state(self) -> RecordDict:
        """Return the checkpoint state: rejection counts, downlink state, and the compressors that clients may use."""
        state = RecordDict({LEDGER_RECORD: self.history.state(), **self.outgoing.state()})
        if reads := self.receiver.offer.get(wire.offer.READS):
            state[_OFFERS] = ConfigRecord({"reads": reads})
        return state

    def restore(self, state: RecordDict) -> None:
        """Resume from a checkpoint made by `state`.

        If the run began before the default compressor became `Arraywise`, it continues with `Drive`, and does not negotiate
        downlink compression with the clients.
        """
        packing, outgoing = configured = self._configured or (self.packing, self.outgoing)
        if packing.fallback is not packing and _OFFERS not in state:
            LOG.warning("The checkpoint's run began without the compressor arraywise, so it goes on with drive")
            packing = packing.fallback
            if outgoing.negotiates:
                outgoing = Outgoing(None, outgoing.key, self.history)
        outgoing.restore(state)
        self.packing = self.receiver.packing = packing
        self.outgoing, self._configured = outgoing, None if packing is configured[0] else configured
        self.history.restore(state.get(LEDGER_RECORD))


def _header(message: Message) -> Header:
    """Return the header that says how the model in an outgoing message is encoded; by default, uncompressed."""
    return Header.read(message.content[HEADER]) if HEADER in message.content else Header(form=Form.DENSE, key="")
