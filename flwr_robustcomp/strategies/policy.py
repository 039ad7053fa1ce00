"""`Policy`: how many valid replies a round needs, when to stop sampling a faulty node, and how a run ends."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from flwr_robustcomp._internal.metric_names import with_sign
from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.defence.verdicts import NO_GARBAGE, Rejection
from flwr_robustcomp.errors import require
from flwr_robustcomp.filters.base import trim_of


@dataclass(frozen=True, kw_only=True)
class Policy:
    """The quorum, the size of a reply, when to quarantine a node, when the run ends, and which model it returns.

    Parameters
    ----------
    quorum : int or float
        How many replies must be accepted for the model to move. ``1`` is one reply, and ``1.0`` is all of them: a share in
        (0, 1] of the nodes asked, rounded up.
    patience : int or None
        The run ends with a `QuorumError` after so many rounds in a row without quorum. None, or 0 in TOML, never ends it.
    quarantine_after : int or None
        A node is left out of sampling after so many malformed replies in a row; errors and late replies never count. None, or 0
        in TOML, leaves nobody out, so a node counts again as soon as it recovers.
    quarantine_rounds : int
        Rounds that a quarantine lasts. This doubles with each repeat, up to 16-fold, until the node sends an accepted reply.
    rejected_spend_trim : bool
        Whether each malformed reply lowers an integer ``trim`` by one.
    models_per_reply : float
        The size limit of a reply, with all of its records: so many times the dense model, plus as many mebibytes. Names,
        numbers and texts must fit into those mebibytes.
    keep_best : str or None
        The metric by which ``start`` returns the best model, with the last as ``last_arrays``. Add ":max" or ":min" unless the
        name ends in a well-known metric, as "val_loss" and "neg_log_loss" do.
    stop_after : int or None
        Training stops after so many rounds without a gain in that metric. None, or 0 in TOML, never stops it.

    Notes
    -----
    The trim is the number b of Byzantine nodes to expect. If r of them send malformed replies, at most b - r accepted replies
    are Byzantine, hence ``rejected_spend_trim``. Error replies never lower the trim, because honest nodes fail too, and a
    fractional trim is never lowered. If the filters of `RobustCompressed` would have too few replies, malformed replies lower
    the trim regardless of the setting, so that their senders cannot stall the run. So do the nodes that `roll_back` has left
    out.

    Quarantine is suspended in a round that would otherwise have too few nodes for sampling or for the full trim.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign, NormThreshold, Policy
    >>> strategy = NormThreshold(compressor=L1Sign(), policy=Policy(quorum=0.5, patience=3))
    >>> strategy.policy.needed(asked=15), strategy.policy.shortfall(accepted=7, asked=15)
    (8, 'the quorum is 8 of 15 nodes, and 7 replies were accepted')
    """

    quorum: int | float = 1
    patience: int | None = 10
    quarantine_after: int | None = None
    quarantine_rounds: int = 10
    rejected_spend_trim: bool = False
    models_per_reply: float = 4.0
    keep_best: str | None = None
    stop_after: int | None = None

    def __post_init__(self) -> None:
        quorum = self.quorum
        valid = is_number(quorum) and 0 < quorum <= (1 if isinstance(quorum, float) else math.inf)
        require(valid, "policy.quorum", quorum, "a count from 1, or a share in (0, 1]")
        for name in ("patience", "quarantine_after", "stop_after"):
            value = getattr(self, name)
            require(value is None or _is_count(value), f"policy.{name}", value, "a count from 1, or None")
        require(_is_count(self.quarantine_rounds), "policy.quarantine_rounds", self.quarantine_rounds, "a count from 1")
        models = self.models_per_reply
        require(is_number(models) and 2 <= models <= 1e6, "policy.models_per_reply", models, "a number in [2, 1e6]")
        require(isinstance(self.keep_best, str | None), "policy.keep_best", self.keep_best, "the name of a metric")
        if self.keep_best:
            with_sign("policy.keep_best", self.keep_best)
        else:
            require(self.stop_after is None, "policy.stop_after", self.stop_after, "set together with policy.keep_best")

    def needed(self, asked: int) -> int:
        """Return the quorum as a number of accepted replies, for a round that sampled ``asked`` nodes."""
        return math.ceil(self.quorum * asked) if isinstance(self.quorum, float) else self.quorum

    def shortfall(self, accepted: int, asked: int) -> str | None:
        """Return a message that explains why a round misses the quorum; None if it is met."""
        if accepted == 0:
            return "no reply was accepted"
        needed = self.needed(asked)
        return None if accepted >= needed else f"the quorum is {needed} of {asked} nodes, and {accepted} replies were accepted"

    def to_trim(self, trim: int | float, rejected: Sequence[Rejection], accepted: int, left_out: int = 0) -> int:
        """Return how many of the ``accepted`` replies to drop as Byzantine, for a configured count or fraction ``trim``.

        Dropping half or more would stall the run. In that case an integer ``trim`` is lowered by the number of nodes known to
        be faulty: the senders of malformed replies, and ``left_out`` others.
        """
        count = trim_of(self.left_to_trim(trim, rejected, left_out=left_out), accepted)
        short = 2 * count >= accepted
        return trim_of(self.left_to_trim(trim, rejected, left_out=left_out, short=True), accepted) if short else count

    def left_to_trim(
        self, trim: int | float, rejected: Sequence[Rejection], left_out: int = 0, *, short: bool = False
    ) -> int | float:
        """Return the Byzantine count ``trim``, minus the senders of malformed replies and ``left_out`` other faulty nodes.

        They are deducted only if ``rejected_spend_trim`` is set, or if ``short`` says that a filter has too few replies. A
        fractional ``trim`` is returned unchanged.
        """
        if not (self.rejected_spend_trim or short) or isinstance(trim, float):
            return trim
        faulty = {rejection.node_id for rejection in rejected if rejection.reason not in NO_GARBAGE}
        return max(0, trim - len(faulty) - left_out)


def _is_count(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= 1
