"""Which nodes run an older release than the server. It is for the log alone: a node can claim any release."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from flwr.app import ConfigRecord, Message

from flwr_robustcomp import wire
from flwr_robustcomp._internal.version import __version__
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.strategies.replies.screening import Screened
from flwr_robustcomp.strategies.report import listed, node_label

__all__ = ["Releases"]

_TRIES = 2
"""A node whose replies are rejected is not asked for ever."""

_OLDER = (
    "These nodes run an older release of flwr_robustcomp than the server's %s, or pack their replies without its mod: %s. "
    "Their replies still count; upgrade them when you can"
)


class Releases:
    """Asks nodes for their release until each has replied, and names the older ones once."""

    def __init__(self) -> None:
        self._tries: Counter[int] = Counter()
        self._known: set[int] = set()
        self._asked: set[int] = set()
        self._unnamed: set[int] = set()
        self._named_in = 0  # the round of the last line

    def ask(self, messages: Sequence[Message], config_key: str, *, first: bool) -> None:
        """Put the question into a round's messages, in place, if one of them goes to a node that is not known yet.

        It joins the server's offer. Without an offer it joins the app's config, where an older mod lets the app see it; not in
        the ``first`` round, since a run ends if all nodes fail in that one.
        """
        nodes = {message.metadata.dst_node_id for message in messages} - self._known
        wanted = any(self._tries[node] < _TRIES for node in nodes)
        for message in messages:
            config, offer = message.content.get(config_key), message.content.get(wire.ROUND_RECORD)
            if isinstance(config, ConfigRecord):
                config.pop(wire.release.KEY, None)  # Flower sends the same record in every round
            if wanted and isinstance(record := config if offer is None and not first else offer, ConfigRecord):
                record[wire.release.KEY] = True
        self.sent(messages)

    def sent(self, messages: Sequence[Message]) -> None:
        """Note which of a round's messages have the question; a user's strategy may have replaced them."""
        self._asked = {message.metadata.dst_node_id for message in messages if wire.release.is_asked(message.content)}

    def judge(self, server_round: int, screened: Screened, names: Mapping[int, str]) -> None:
        """Log the older nodes that are new. Sampling can find some in every round, so after round t the next waits for 2 t."""
        asked, self._asked = self._asked - self._known, set()
        self._tries.update(asked)
        replied = {update.node_id for update in (*screened.accepted, *screened.abstentions) if update.payloads}
        answered = asked & replied - screened.staleness.keys()
        self._known |= answered
        self._unnamed |= answered & screened.older
        if self._unnamed and not self._named_in <= server_round < 2 * self._named_in:
            LOG.warning(_OLDER, __version__, listed([node_label(node, names) for node in sorted(self._unnamed)], most=100))
            self._unnamed, self._named_in = set(), server_round
