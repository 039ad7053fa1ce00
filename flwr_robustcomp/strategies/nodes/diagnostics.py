"""Diagnostics over rounds: trimmed honest minorities, odd steps, a missing roster, and failures common to all nodes."""

from __future__ import annotations

import json
import math
import re
import statistics
from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TypeVar

from pydantic import BaseModel, ValidationError

from flwr_robustcomp.component import one_line
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.report import UNAVAILABLE, Reason, Rejection, RoundReport, listed, node_label

__all__ = ["DropWatch", "Drops", "RosterWatch", "StepWatch", "common_fault", "standing_out", "uncovered_warning"]

_ROUNDS = 10
_WITH_DROPS = 8
_LEVEL = 0.05

_WARNING = (
    "the filters dropped nodes in {drops} of the last {rounds} rounds, and no node more often than chance would have it: they "
    "seem to trim honest minorities. Fewer are dropped with a smaller trim or a larger slack, and, if you changed them, with "
    "the default rule and filters"
)

Drops = tuple[frozenset[int], frozenset[int]]
"""Who was kept in a round, and who was dropped."""


_Model = TypeVar("_Model", bound=BaseModel)


def _read(model: type[_Model], state: object, what: str) -> _Model:
    """Return what a checkpoint keeps as JSON; `ConfigurationError` for anything else."""
    try:
        return model.model_validate_json(str(state), strict=True)
    except ValidationError as error:
        why = printable(one_line(error))
        raise ConfigurationError(f"{what} must be as a checkpoint keeps them, got others: {why}") from error


class _KeptDrops(BaseModel):
    told: bool
    rounds: list[Drops]


class DropWatch:
    """Who was dropped in the last ten rounds, and a warning, once in a run, where nobody stands out among them.

    Colluders persist, and honest noise does not. The warning needs ten rounds, at least eight of them with drops, in which no
    node stands out. Let r be the share of replies that were dropped and n the number of nodes. A node that took part in k
    rounds and was dropped in j of them stands out if n P(Binomial(k, r) >= j) < 0.05: in 95 of 100 windows without persistence
    no node does (Bonferroni's bound). Where nodes take part in few rounds nobody can stand out, and that proves nothing: the
    warning also needs that at least half of the drops fell on nodes with n r^k < 0.05, which would have stood out had they been
    dropped each time.

    The same honest nodes, dropped in every round because their data are unlike all others', look like colluders here.

    Examples
    --------
    >>> watch = DropWatch()
    >>> nodes = set(range(20))
    >>> told = [watch.judge(nodes - {t, t + 1}, {t, t + 1}) for t in range(12)]
    >>> [t for t, warning in enumerate(told) if warning]
    [9]
    >>> watch = DropWatch()
    >>> any(watch.judge(nodes - {3, 5}, {3, 5}) for _ in range(12))
    False
    """

    def __init__(self, rounds: Iterable[Drops] = (), *, told: bool = False) -> None:
        self.rounds = deque(rounds, maxlen=_ROUNDS)
        self.told = told

    def judge(self, kept: Iterable[int], dropped: Iterable[int]) -> str | None:
        """Remember a round; return the warning if it is due."""
        self.rounds.append((frozenset(kept), frozenset(dropped)))
        drops = sum(bool(out) for _, out in self.rounds)
        if self.told or len(self.rounds) < _ROUNDS or drops < _WITH_DROPS:
            return None
        outstanding, conclusive = _tested(self.rounds)
        if outstanding or not conclusive:
            return None
        self.told = True
        return _WARNING.format(drops=drops, rounds=_ROUNDS)

    def state(self) -> str:
        """Return what a checkpoint keeps."""
        return json.dumps({"told": self.told, "rounds": [[sorted(kept), sorted(out)] for kept, out in self.rounds]})

    @classmethod
    def restored(cls, state: object) -> DropWatch:
        """Return the watch of which `state` was kept; a new one for None, which older checkpoints hold."""
        if state is None:
            return cls()
        kept = _read(_KeptDrops, state, "the last drops")
        return cls(kept.rounds, told=kept.told)


def standing_out(rounds: Collection[Drops]) -> set[int]:
    """Return the nodes that were dropped more often than chance would have it; see `DropWatch`.

    Examples
    --------
    >>> nodes = frozenset(range(10))
    >>> standing_out([(nodes - {3, t}, frozenset({3, t})) for t in range(10)])
    {3}
    """
    return _tested(rounds)[0]


def _tested(rounds: Collection[Drops]) -> tuple[set[int], bool]:
    """Return the nodes that stand out, and whether at least half of the drops fell on nodes that could have."""
    took = Counter(node for kept, out in rounds for node in kept | out)
    dropped = Counter(node for _, out in rounds for node in out)
    if not dropped:
        return set(), False
    share, level = dropped.total() / took.total(), _LEVEL / len(took)
    tested = sum(count for node, count in dropped.items() if share ** took[node] < level)
    return {node for node in dropped if _at_least(dropped[node], took[node], share) < level}, 2 * tested >= dropped.total()


def _at_least(successes: int, trials: int, chance: float) -> float:
    """Return P(Binomial(trials, chance) >= successes)."""
    return sum(math.comb(trials, k) * chance**k * (1 - chance) ** (trials - k) for k in range(successes, trials + 1))


_REMEMBERED = 10
_TIMES = 1000.0


class StepWatch:
    """The lengths of the last ten steps that moved the model, and what they say about the next one.

    An adaptive step that a huge reply froze is zero from then on, and a model that an attack threw is far away after one step.
    Neither shows in the counts of kept and trimmed replies. One step of ten moves their median little.

    Examples
    --------
    >>> watch = StepWatch()
    >>> [watch.judge(norm) for norm in (1.0, 0.9, 5000.0, 0.0)]
    [None, None, 'the step is 5e+03 long, the last ones 0.95 (median)', 'the step is zero: the model stays as it is']
    """

    def __init__(self, norms: Iterable[float] = ()) -> None:
        self.norms = deque(norms, maxlen=_REMEMBERED)

    def judge(self, norm: float) -> str | None:
        """Return what is wrong with a step of this length, None if nothing is; remember it."""
        if norm == 0:
            return "the step is zero: the model stays as it is"
        usual = statistics.median(self.norms) if self.norms else math.inf
        self.norms.append(norm)
        return f"the step is {norm:.3g} long, the last ones {usual:.3g} (median)" if norm >= _TIMES * usual else None


_STREAK = 3
"""Rounds in a row in which a node takes part and is dropped."""

_MISPLACED = 0.2
"""Sizes differ widely if equal weights give this share of the weight to the wrong nodes (their total variation distance)."""

_NEGLIGIBLE = 0.02
"""Below this share of the weight, drops get no warning: the updates of tiny nodes are noisy, and often stand out."""

_ADD_ROSTER = (
    'add strategy.roster = "/path/to/roster.toml" to the robustcomp table (`robustcomp roster RECORD` drafts the file)'
)


class RosterWatch(BaseModel):
    """Warns once in a run if equal weights or the filters keep much data out of the model.

    Reported sizes only word the warning. They decide nothing.
    """

    warned: bool = False
    streaks: dict[int, int] = {}

    @classmethod
    def restored(cls, state: object) -> RosterWatch:
        """Return the watch whose JSON a checkpoint kept; a new one for None."""
        return cls() if state is None else _read(cls, state, "the drop streaks")

    def judge(self, report: RoundReport, roster: Roster, *, weighted: bool) -> str | None:
        """Remember a round; return the warning if it is due. ``weighted`` says whether sizes already count."""
        if self.warned or report.skipped is not None:
            return None
        for node in report.kept:
            self.streaks.pop(node, None)
        self.streaks |= {node: self.streaks.get(node, 0) + 1 for node in report.trimmed}
        sizes = {
            node: size
            for node in (*report.kept, *report.trimmed)
            if (size := roster.weight(node) if roster.smallest else report.examples.get(node))
        }
        total = sum(sizes.values())
        shares = {node: size / total for node, size in sizes.items()}
        warning = None if weighted else _unequal_sizes(shares, roster, report.trimmed)
        dropped = [node for node in report.trimmed if self.streaks[node] >= _STREAK]
        lost = sum(shares.get(node, 0) for node in dropped)
        if warning is None and dropped and (not weighted or lost >= _NEGLIGIBLE):
            held = f" and {'hold' if roster.smallest else 'report'} {lost:.0%} of the round's data" if shares else ""
            fix = (
                "add trusted = true to their roster entries" if roster.sites else f"{_ADD_ROSTER} and mark them trusted = true"
            )
            warning = (
                f"these nodes were dropped {_STREAK} times in a row{held}: {_with_shares(dropped, shares, roster)}. "
                f"They are Byzantine, or have data that no other node has. If you know that they are honest, {fix}"
            )
        self.warned = warning is not None
        return warning


def uncovered_warning(weights: Mapping[int, float], roster: Roster, budget: float) -> str | None:
    """Return a warning that names the untrusted nodes with more than ``budget`` of the weight; None if there are none."""
    total = sum(weights.values())
    shares = {node: weight / total for node, weight in weights.items() if weight}
    heavy = [node for node, share in shares.items() if share > budget + 1e-9 and not roster[node].trusted]
    if not heavy:
        return None
    return (
        f"the guarantee covers Byzantine nodes with up to {budget:.0%} of the weight, and each of these holds more: "
        f"{_with_shares(heavy, shares, roster)}. Such a node can steer the model. Declare fewer examples for it in the "
        "roster, or accept it with trusted = true"
    )


def _unequal_sizes(shares: Mapping[int, float], roster: Roster, trimmed: Collection[int]) -> str | None:
    large = [node for node, share in shares.items() if share > 1 / len(shares)]
    held = sum(shares[node] for node in large)
    if not large or held - len(large) / len(shares) < _MISPLACED:
        return None
    fix = "add examples = N to each roster entry" if roster.sites else _ADD_ROSTER
    dropped = f"; {count} of them dropped in this round" if (count := sum(node in trimmed for node in large)) else ""
    return (
        f"sizes differ widely, but weights are equal: {len(large)} of {len(shares)} nodes report {held:.0%} of the data: "
        f"{_with_shares(large, shares, roster)}{dropped}. To weight the mean by size, {fix}, "
        'or strategy.weighting = "examples" if no node lies'
    )


def _with_shares(nodes: Collection[int], shares: Mapping[int, float], roster: Roster) -> str:
    ranked = sorted(nodes, key=lambda node: (-shares.get(node, 0), node))
    return listed([node_label(node, roster.names) + (f" ({shares[node]:.0%})" if node in shares else "") for node in ranked])


_MANY = 10
"""So many nodes are believed although most nodes were not asked: chance alone does not draw that many from a minority."""

_VARYING = re.compile(r"[-+]?[\w.,-]*\d[\w.,-]*")
"""Addresses, identifiers and numbers, which is every word with a digit in it: what differs between nodes that fail alike."""

_IF_ZEROS = "non-zeros+"
"""In the name of a codec where a node's update has zeros, which others need not have."""


def common_fault(rejected: Sequence[Rejection], asked: Collection[int], connected: int) -> str | None:
    """Return one line on what all nodes of a round failed for, and what to do; None unless all of them failed alike.

    Nodes fail alike if they have the same reason and the same words, numbers aside. That a node or a message is not available
    is no such reason.

    Whoever can make every node of a round fail can stop the run. Two nodes at least must have been asked, and among them most
    of the ``connected`` ones, or ten: a minority of the nodes does not make up a whole round, but by chance in a small sample.
    One accepted reply turns this check off for the rest of the run.
    """
    if len(asked) < 2 or (2 * len(asked) <= connected and len(asked) < _MANY):
        return None
    of_asked = [rejection for rejection in rejected if rejection.node_id in asked]
    if {rejection.node_id for rejection in of_asked} != set(asked) or not all(map(_tells_of_the_app, of_asked)):
        return None
    first = of_asked[0]
    if any(rejection.reason != first.reason or _words(rejection) != _words(first) for rejection in of_asked):
        return None
    return f"all {len(asked)} nodes of the round failed alike ({first.reason}): {first.detail}. {_advice(first)}"


def _tells_of_the_app(rejection: Rejection) -> bool:
    if rejection.reason is Reason.ERROR_REPLY:
        return rejection.code is not None and rejection.code not in UNAVAILABLE
    return rejection.reason not in (Reason.NOT_ASKED, Reason.DUPLICATE)  # these say who sent a reply, or how often


def _words(rejection: Rejection) -> str:
    return _VARYING.sub("#", rejection.detail.replace(_IF_ZEROS, ""))


_LIST_THE_MOD = "List CompressionMod or configured_mod in ClientApp(mods=[...])"
_SAME_COMPRESSOR = "Give clients and server the same compressor: configured_mod and Settings read both from one table"
_ADVICE = {
    Reason.ARRAYS: f"{_LIST_THE_MOD}, with the server's granularity and uncompressed",
    Reason.ERROR_REPLY: "The text is the clients' own; their log has where it was raised",
    Reason.METRICS: "Change what the training function reports",
    Reason.NORM: "Set CompressionMod(report_norm=...) to the server's norm_order",
    Reason.RECORDS: "Reply with one ArrayRecord, or with the model under the strategy's arrayrecord_key",
    Reason.SIZE: "Send less beside the model, or set strategy.receiver.models_per_reply",
    Reason.UNREADABLE: "Reply with records of Flower's own types",
}


def _advice(rejection: Rejection) -> str:
    if rejection.reason is Reason.WIRE:
        return _LIST_THE_MOD if "got 'numpy.ndarray'" in rejection.detail else _SAME_COMPRESSOR
    return _ADVICE[rejection.reason]
