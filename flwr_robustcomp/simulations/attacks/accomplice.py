"""The client side of colluding attacks: marked replies, and false numbers of examples."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from flwr.app import ConfigRecord, Context, Message
from flwr.clientapp.typing import ClientAppCallable

from flwr_robustcomp.clients import Attack, Kind
from flwr_robustcomp.clients.node import partition_of
from flwr_robustcomp.errors import require

MARK = "robustcomp.accomplice"
"""Name of the ConfigRecord that marks a reply as Byzantine; `ColludingGrid` removes it."""


class Accomplice(Attack):
    """The outermost client mod of a colluding attack: it marks Byzantine replies for `ColludingGrid` to overwrite.

    The node itself must do this: under `flwr run` node ids are random, so only it knows whether its partition is Byzantine.
    The options of `Attack` choose the partitions and the rounds.
    """

    name: ClassVar[str] = "accomplice"
    kind: ClassVar[Kind] = "colluding"

    def __call__(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Run the ClientApp and, if this node attacks in this round, tag its reply for `ColludingGrid` to overwrite."""
        lies = self.lies_to(message, context)
        answer = call_next(message, context)
        if lies and not answer.has_error():
            mark(answer, partition_of(context))
        return answer


def mark(reply: Message, partition: int) -> None:
    """Tag a reply as Byzantine, in place, by adding a record with the node's partition id. The adversary overwrites it."""
    reply.content[MARK] = ConfigRecord({"partition": partition})


@dataclass(frozen=True)
class SizeClaim:
    """A client mod that lies about data size: whenever its node attacks, it reports ``examples`` as ``num-examples``."""

    attack: Attack
    examples: int

    def __post_init__(self) -> None:
        valid = type(self.examples) is int and 0 <= self.examples < 2**63
        require(valid, "attack.claimed_examples", self.examples, "an integer from 0")

    def __call__(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Run the ClientApp and, if this node attacks in this round, put the false ``num-examples`` in its reply."""
        lies = self.attack.lies_to(message, context)
        reply = call_next(message, context)
        if lies and not reply.has_error():
            for metrics in reply.content.metric_records.values():
                if "num-examples" in metrics:
                    metrics["num-examples"] = self.examples
        return reply
