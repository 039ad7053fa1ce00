"""`RoundReport`: whose updates a round kept, dropped as suspect (trimmed) or rejected as invalid, with the reasons."""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from logging import INFO, WARNING
from typing import NamedTuple, TypeVar

from flwr.app import MetricRecord

from flwr_robustcomp.defence.measurements import listed, node_label
from flwr_robustcomp.defence.verdicts import Rejection, Verdict
from flwr_robustcomp.filters import VectorSpread
from flwr_robustcomp.roster import PARTITION
from flwr_robustcomp.strategies.finding import Finding
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.privacy import Spent

_Key = TypeVar("_Key", int, str)


def labels_of(names: Mapping[int, str], partitions: Mapping[int, int]) -> dict[int, str]:
    """Return the display names for `node_label`: a node's name in the roster, or else its partition with its id."""
    return {node: f"{PARTITION}{partition} [{node}]" for node, partition in partitions.items()} | dict(names)


def drops_in_words(dropped: Mapping[str, int]) -> str:
    """Format a log line that lists the metrics dropped as non-finite, the most frequent first."""
    names = [f"{name[:64]} (of {count} replies)" for name, count in _largest_first(dropped)]
    return f"metrics dropped, not finite: {listed(names)}"


def late_in_words(late: Sequence[int], names: Mapping[int, str] | None = None) -> str:
    """Format a log line that lists the nodes that replied too late for a round."""
    return f"late, the round went on without them: {listed([node_label(node, names) for node in late])}"


def _largest_first(values: Mapping[_Key, float]) -> list[tuple[_Key, float]]:
    return sorted(values.items(), key=lambda item: (-item[1], item[0]))


STRANGERS = 0
"""The placeholder node id of all senders that were not sampled. They share one, because an attacker can invent any number."""

UNAVAILABLE = frozenset({3, 4, 5})
"""Flower's error codes for an unavailable message, reply or node. They do not indicate a fault in the client app."""


@dataclass(frozen=True)
class RolledBack:
    """A rollback: the last round that it abandoned, and the nodes that stay out."""

    abandoned: int
    without: tuple[str, ...]


class RunId(NamedTuple):
    """The ``identity`` of a run with checkpoints, which lasts over restarts.

    ``former`` is that under which its earlier rounds ran: before its last rollback, or empty before checkpoints had one.
    """

    identity: str
    former: str | None


@dataclass(frozen=True, slots=True)
class RoundReport:
    """The summary of one training round: the kept, trimmed and rejected nodes, traffic, timing and warnings.

    Attributes
    ----------
    round_ : int
        The server round, from 1.
    kept : tuple of int
        Node ids whose updates went into the model. A stand-in that was shortened to zero is `spent` instead.
    trimmed : dict of int to float
        The norms of the updates that filters dropped, by node id.
    rejected : tuple of Rejection
        Replies that failed validation.
    threshold : float or None
        The largest kept norm, if updates were selected by norm; otherwise None.
    bytes_received : int
        Bytes of Array data in all replies, the rejected ones included.
    skipped : str or None
        Why the model was left unchanged; None if the round succeeded.
    quorum : bool
        Whether enough replies were accepted for the `Policy` and the filters.
    delta : float or None
        Median contraction factor 1 - ||Q(p) - p||^2 / ||p||^2 that accepted replies report (``report_delta=True`` on the mod).
    norms : dict of int to float
        The norm of each accepted update, as the filters saw it; empty if no norms were computed.
    step : float or None
        ||w_t - w_{t+1}|| over the compressed arrays; None if the round was skipped.
    alarm : str or None
        A warning that the step is zero, or that the model has collapsed, with the nodes and the last good round.
    weakened : str or None
        Which filters assumed fewer attackers than configured, because too few replies came.
    survived : dict of int to float
        The fraction of each accepted update that entered the step, by l1 norm: 0 if dropped, below 1 if clipped or partly
        trimmed. If filters average updates, 1 means an equal share (`surviving_shares`), and more means upweighted or scaled
        up. Empty if the strategy does not report it.
    spread : VectorSpread or None
        How far the accepted updates differ from each other; None if no filter used inner products. Without filters, it is
        estimated from a sample of a large model's coordinates.
    minority_warning : str or None
        A warning, once per run, that the filters seem to drop honest nodes: no node is dropped more often than by chance.
    bytes_sent : int
        Bytes of Array data in all messages of the round, including resent ones.
    bytes_sent_ahead : int
        The same for the evaluation before this round. Nodes that got the compressed model there need not get it again.
    bytes_dense, bytes_dense_ahead : int
        What ``bytes_sent`` and ``bytes_sent_ahead`` would have been with the dense model.
    forms : dict of str to int
        The number of nodes that received the model in each encoding (`Form`); empty without a `Downlink`.
    resent : dict of int to str
        The nodes that were sent the model again because they could not read it, and why.
    dropped_metrics : dict of str to int
        For each metric removed as non-finite, the number of accepted replies affected.
    waited : float or None
        Seconds that the round waited after its last message; None if `Arrivals` sets no ``deadline`` or ``surplus``.
    late : tuple of int
        The nodes that had not replied when the round stopped waiting.
    stand_ins : tuple of int
        The late nodes whose update from an earlier round was used instead.
    overdue : dict of int to float
        The nodes whose reply to an earlier round arrived during this one, with the delay in seconds.
    arrived : dict of int to float
        Seconds from the last message to the first reply of each node that was asked.
    seconds : dict of str to float
        Durations: ``replies``, from the last message until all replies were read, and ``aggregation``, until this report.
    filtered : dict of int to Verdict
        For each update that was dropped or clipped: by which filter, and by how much.
    abstained : tuple of int
        The nodes that report zero examples, or have zero in the roster. They count neither as kept nor as rejected.
    examples : dict of int to float
        How many examples each node reports, unchecked.
    names : dict of int to str
        The names that the roster, the operator's list of nodes, gives to the round's nodes.
    partitions : dict of int to int
        The partitions of the round's nodes, in a simulation.
    roster_warning : str or None
        A line for each of the ``findings`` that arose in this round, and once per run one on large nodes that lack weight.
    weights : mapping of int to float
        Each update's normalised weight before clipping; empty if neither sizes nor a root set the weights.
    shares : mapping of int to float
        Each accepted update's share of the step: its weight times what clipping left of it, normalised to a sum of 1. Empty
        if the round was skipped, or if the step is no weighted sum that the plugin knows, as under Flower's Krum.
    bytes_from, bytes_to : mapping of int to int
        By node: ``bytes_received``, and ``bytes_sent`` with ``bytes_sent_ahead``.
    privacy : mapping of int to (float, float)
        The ``epsilon`` and ``delta`` that a node has spent so far, and the ``neighbours`` that they are for. That is
        ``"replace-one"`` if its `LocalPrivacy` reports them, and ``"add-or-remove-one"`` if Flower's accountant has counted.
    former_ids : mapping of int to int
        In the first round in which the server sees a known site under a new id: that id, by each of the site's former ones.
    staleness : dict of int to int
        For each of the ``stand_ins``, how many rounds ago its node received the model.
    findings : tuple of Finding
        The open finding of each node that looks broken or unusual, and those that cleared in this round.
    rolled_back : RolledBack or None
        In the first round after a rollback: the last ``abandoned`` round, and the nodes that the run goes on ``without``.
    run : RunId or None
        The run's identity, under `Checkpointed`.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign, NormThreshold, RoundReport
    >>> def show(report: RoundReport) -> None:
    ...     print(report.round_, report.kept, report.trimmed)
    >>> strategy = NormThreshold(compressor=L1Sign(), on_round=show)
    >>> show(RoundReport(1, kept=(7, 8), trimmed={9: 12.5}))
    1 (7, 8) {9: 12.5}
    """

    round_: int
    kept: tuple[int, ...] = ()
    trimmed: dict[int, float] = field(default_factory=dict)
    rejected: tuple[Rejection, ...] = ()
    threshold: float | None = None
    bytes_received: int = 0
    skipped: str | None = None
    quorum: bool = True
    delta: float | None = None
    norms: dict[int, float] = field(default_factory=dict)
    step: float | None = None
    alarm: str | None = None
    weakened: str | None = None
    survived: dict[int, float] = field(default_factory=dict)
    spread: VectorSpread | None = None
    minority_warning: str | None = None
    bytes_sent: int = 0
    bytes_dense: int = 0
    forms: dict[str, int] = field(default_factory=dict)
    resent: dict[int, str] = field(default_factory=dict)
    dropped_metrics: dict[str, int] = field(default_factory=dict)
    waited: float | None = None
    late: tuple[int, ...] = ()
    stand_ins: tuple[int, ...] = ()
    overdue: dict[int, float] = field(default_factory=dict)
    # Timings are ignored when reports are compared.
    arrived: dict[int, float] = field(default_factory=dict, compare=False)
    seconds: dict[str, float] = field(default_factory=dict, compare=False)
    filtered: dict[int, Verdict] = field(default_factory=dict)
    abstained: tuple[int, ...] = ()
    examples: dict[int, float] = field(default_factory=dict)
    names: dict[int, str] = field(default_factory=dict)
    roster_warning: str | None = None
    weights: Mapping[int, float] = field(default_factory=dict)
    staleness: dict[int, int] = field(default_factory=dict)
    bytes_sent_ahead: int = 0
    findings: tuple[Finding, ...] = ()
    rolled_back: RolledBack | None = None
    partitions: dict[int, int] = field(default_factory=dict, compare=False)
    run: RunId | None = field(default=None, compare=False)
    shares: Mapping[int, float] = field(default_factory=dict)
    bytes_from: Mapping[int, int] = field(default_factory=dict)
    bytes_to: Mapping[int, int] = field(default_factory=dict)
    privacy: Mapping[int, Spent] = field(default_factory=dict, compare=False)
    former_ids: Mapping[int, int] = field(default_factory=dict, compare=False)
    bytes_dense_ahead: int = 0

    @property
    def missed(self) -> list[int]:
        """The late nodes for which no earlier update was substituted."""
        return [node for node in self.late if node not in self.stand_ins]

    @property
    def spent(self) -> list[int]:
        """The nodes whose stand-in was shortened to zero, because the model has already made its whole step."""
        judged = {*self.kept, *self.trimmed, *self.abstained, *(rejection.node_id for rejection in self.rejected)}
        return [node for node in self.stand_ins if node not in judged and self.skipped is None]

    def metrics(self) -> MetricRecord:
        """Return the report as metrics of the round, under names that start with ``robustcomp.``."""
        spread = self.spread
        cosines = () if spread is None else spread.cosines or ()
        values: dict[str, int | float | list[int] | list[float] | None] = {
            "kept": len(self.kept),
            "trimmed": len(self.trimmed),
            "rejected": len(self.rejected),
            "bytes-received": self.bytes_received,
            "bytes-sent": self.bytes_sent,
            **{f"sent-{form}": count for form, count in self.forms.items()},
            "resent-nodes": list(self.resent),
            "norm-threshold": self.threshold,
            "delta": self.delta,
            "step-norm": self.step,
            "alarm": None if self.step is None else int(self.alarm is not None),
            "weakened": None if self.weakened is None else 1,
            "spread-ratio": None if spread is None else spread.ratio,
            "spread-direction-ratio": None if spread is None else spread.direction_ratio,
            **{f"spread-cosine-{percentile}": cosine for percentile, cosine in zip((5, 50, 95), cosines, strict=False)},
            "minority-warning": None if self.minority_warning is None else 1,
            "roster-warning": None if self.roster_warning is None else 1,
            "abstained-nodes": list(self.abstained),
            "metrics-dropped": sum(self.dropped_metrics.values()) or None,
            "survived": list(self.survived.values()),
            "survived-nodes": list(self.survived),
            "trimmed-nodes": list(self.trimmed),
            "rejected-nodes": [rejection.node_id for rejection in self.rejected],
            "waited": self.waited,
            "late-nodes": list(self.late),
            "staleness": max(self.staleness.values(), default=None),
        }
        return MetricRecord(
            {f"robustcomp.{name}": value for name, value in values.items() if value is not None and value != []}
        )

    def log(self, before: RoundReport | None = None) -> None:
        """Write the report to Flower's log: a summary line, then details such as rejections, alarms and a skipped round.

        If the round tolerated fewer attackers than configured, a warning says so. It drops to info level if the previous
        round's report, ``before``, had the same message.
        """
        labels = labels_of(self.names, self.partitions)
        label = functools.partial(node_label, names=labels)
        threshold = "" if self.threshold is None else f" (norm threshold {self.threshold:.4g})"
        further = "" if self.delta is None else f"; delta {self.delta:.3g}"
        further += "" if self.spread is None else f"; {self.spread}"
        further += "" if self.waited is None else f"; waited {self.waited:.1f} s"
        LOG.info(
            "aggregate_train: kept %d, trimmed %d%s, rejected %d replies; %d bytes received, %d sent%s%s",
            len(self.kept),
            len(self.trimmed),
            threshold,
            len(self.rejected),
            self.bytes_received,
            self.bytes_sent,
            f" ({', '.join(f'{count} {form}' for form, count in self.forms.items())})" if self.forms else "",
            further,
        )
        if self.trimmed:
            norms = [f"{label(node)} ({norm:.4g})" for node, norm in _largest_first(self.trimmed)]
            LOG.info("\t> trimmed, with their norms: %s", listed(norms))
        if self.filtered:
            ranked = sorted(self.filtered.items(), key=lambda item: item[1].share)
            LOG.info("\t> %s", listed([f"{label(node)} {verdict}" for node, verdict in ranked]))
        if self.abstained:
            LOG.info("\t> abstained, with no examples or no model: %s", listed([label(node) for node in self.abstained]))
        if self.missed:
            LOG.warning("\t> %s", late_in_words(self.missed, labels))
        if self.staleness:
            ages = [f"{label(node)} (of round {self.round_ - age})" for node, age in self.staleness.items()]
            LOG.info("\t> earlier updates stand in for: %s", listed(ages))
        if self.spent:
            LOG.info("\t> shortened to zero, as the model has made their step: %s", listed([*map(label, self.spent)]))
        if self.overdue:
            delays = [f"{label(node)} ({late:.1f} s)" for node, late in _largest_first(self.overdue)]
            LOG.info("\t> replies to earlier rounds, after these had gone on: %s", listed(delays))
        for rejection in self.rejected:
            LOG.warning("\t> rejected node %s (%s): %s", label(rejection.node_id), rejection.reason, rejection.detail)
        if self.dropped_metrics:
            LOG.warning("\t> %s", drops_in_words(self.dropped_metrics))
        if self.weakened is not None:
            level = INFO if before is not None and before.weakened == self.weakened else WARNING
            LOG.log(
                level,
                "\t> round %d: too few replies to outvote as many attackers as trim expects: %s",
                self.round_,
                self.weakened,
            )
        if cleared := [finding.sentence(label(finding.node)) for finding in self.findings if finding.cleared]:
            LOG.warning("\t> round %d: %s", self.round_, listed(cleared))
        for warning in filter(None, (self.minority_warning, self.roster_warning)):
            LOG.warning("\t> round %d: %s", self.round_, warning.replace("\n", "\n\t> "))
        if self.alarm is not None:
            LOG.warning("\t> ALARM in round %d: %s", self.round_, self.alarm)
        if self.skipped is not None:
            LOG.warning("\t> round %d leaves the model as it is: %s", self.round_, self.skipped)


def busiest_stage(reports: Iterable[RoundReport]) -> str | None:
    """Return the stage that has dropped or cut the most data in some rounds; None if the reports name none.

    An update counts by its node's share of the reported examples, as under FedAvg. The cap on those is the stage "sizes".

    Examples
    --------
    >>> filtered = {1: Verdict("reputation", 0.0), 2: Verdict("norm-limit", 0.4)}
    >>> busiest_stage([RoundReport(1, norms={1: 1.0, 2: 9.0}, examples={1: 10, 2: 90}, filtered=filtered)])
    'norm-limit'
    """
    losses: dict[str, float] = defaultdict(float)
    for report in reports:
        if report.skipped:
            continue
        examples = {node: report.examples.get(node, 1) for node in report.norms}
        total = sum(examples.values())
        for node, count in examples.items():
            data_share = count / total
            verdict = report.filtered.get(node)
            weight = report.weights.get(node, data_share)
            if verdict is not None:
                losses[verdict.filter] += data_share * (1 - verdict.share)
            elif weight < data_share / 2:
                losses["sizes"] += data_share - weight
    return max(losses, key=losses.__getitem__, default=None)
