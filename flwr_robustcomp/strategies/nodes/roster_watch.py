"""Warnings about data that a run loses for want of a roster, and about nodes that a roster does not cover."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from pydantic import BaseModel, ValidationError

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.strategies.words import listed, node_label

__all__ = ["RosterWatch", "uncovered_warning"]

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
        try:
            return cls() if state is None else cls.model_validate_json(str(state))
        except ValidationError as error:
            raise ConfigurationError("the drop streaks must be as a checkpoint keeps them, got others") from error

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
