"""Byzantine clients that lie about their number of examples, on top of any attack."""

from __future__ import annotations

from dataclasses import dataclass

from flwr.app import Context, Message
from flwr.clientapp.typing import ClientAppCallable

from flwr_robustcomp.clients import Attack
from flwr_robustcomp.errors import require

__all__ = ["SizeClaim"]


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
