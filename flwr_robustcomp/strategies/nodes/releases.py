"""Detection of nodes that run an older release than the server. A node can claim any release, but only to its own harm."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from flwr.app import ConfigRecord, Message

from flwr_robustcomp import wire
from flwr_robustcomp._internal.version import __version__
from flwr_robustcomp.defence.measurements import listed, node_label
from flwr_robustcomp.defence.verdicts import Reason
from flwr_robustcomp.strategies.replies.validation import ValidatedReplies
from flwr_robustcomp.wire.flower import LOG

_TRIES = 2
"""Maximum number of times to ask a node for its version of this package. If its reply is rejected, the answer is lost."""

_OLDER = (
    "These nodes run an older release of flwr_robustcomp than the server's %s, or pack their replies without its mod: %s. "
    "Upgrade them when you can, and at once if they run one before %s"
)


class Releases:
    """Asks each node for its release of this package, and logs the outdated nodes once."""

    def __init__(self) -> None:
        self._tries: Counter[int] = Counter()
        self._known: set[int] = set()
        self._asked: set[int] = set()
        self._too_old: set[int] = set()  # asked in every round, until they are upgraded
        self._unnamed: set[int] = set()
        self._named: set[int] = set()
        self._named_in = 0  # the round of the last warning

    def ask(self, messages: Sequence[Message], config_key: str, *, first: bool) -> None:
        """Edit a round's messages to ask which release of this package each node runs, if that is unknown for any of them.

        The query goes into this package's own ConfigRecord if there is one, or else into the app's config, ``config_key``.
        Without the client mod it stays in that config, which may crash the app. So the app's config is never used in the
        ``first`` round, when failures can end the run.
        """
        nodes = {message.metadata.dst_node_id for message in messages} - self._known
        wanted = any(self._tries[node] < _TRIES or node in self._too_old for node in nodes)
        for message in messages:
            config = message.content.get(config_key)
            if isinstance(config, ConfigRecord):
                config.pop(wire.release.KEY, None)  # Flower sends the same record in every round
            record = message.content.get(wire.ROUND_RECORD)
            if record is None and not first:
                record = config
            if wanted and isinstance(record, ConfigRecord):
                record[wire.release.KEY] = True
        self.sent(messages)

    def sent(self, messages: Sequence[Message]) -> None:
        """Note which nodes ``messages`` ask for their version of this package, after any edits by the user's strategy."""
        self._asked = {message.metadata.dst_node_id for message in messages if wire.release.is_asked(message.content)}

    def judge(self, server_round: int, validated: ValidatedReplies, names: Mapping[int, str]) -> None:
        """Warn of nodes that run an older release of this package. After a warning in round t, stay silent until round 2 t."""
        asked = self._asked - self._known
        self._asked = set()
        self._tries.update(asked)
        replied = {update.node_id for update in (*validated.accepted, *validated.abstentions) if update.payloads}
        answered = asked & replied - validated.staleness.keys()
        unreadable = asked & {rejection.node_id for rejection in validated.rejected if rejection.reason is Reason.WIRE}
        self._known |= answered
        self._too_old = (self._too_old - answered) | (asked & validated.too_old)
        self._unnamed |= (answered | unreadable) & validated.older - self._named
        if self._unnamed and not self._named_in <= server_round < 2 * self._named_in:
            labels = listed([node_label(node, names) for node in sorted(self._unnamed)], most=100)
            LOG.warning(_OLDER, __version__, labels, wire.release.OLDEST)
            self._named |= self._unnamed
            self._unnamed = set()
            self._named_in = server_round
