"""The table of the worst attack on each defence."""

from __future__ import annotations

from flwr_robustcomp.simulations.report.estimate import Estimate, legend, tabulated
from flwr_robustcomp.simulations.report.section import Section
from flwr_robustcomp.simulations.report.tables import MISSING, Table
from flwr_robustcomp.simulations.report.verdicts import Defence, Verdicts
from flwr_robustcomp.simulations.report.words import name_of

__all__ = ["worst_attacks"]


def worst_attacks(section: Section, verdicts: Verdicts) -> Table | None:
    """Return each defence's worst final result and its cause, the best defence first; None unless two attacks were planned.

    A backdoor spares the metric, so the most successful one has a column of its own.
    """
    attacks = verdicts.attacks
    if len(attacks) < 2 or not (worst := verdicts.worst(attacks)):
        return None
    backdoors = dict(
        sorted((key for key in verdicts.backdoors if verdicts.counts(*key)), key=lambda key: verdicts.backdoors[key].mean)
    )

    def backdoor(defence: Defence) -> str:
        if (setting := backdoors.get(defence)) is None:
            return MISSING
        return f"{100 * verdicts.backdoors[defence, setting].mean:.0f}\u202f% ({section.name_of(setting)})"

    rows: list[list[str | Estimate]] = [
        [
            name_of(section, defence),
            section.name_of(setting),
            verdicts.finals[defence, setting],
            verdicts.clean(defence) or MISSING,
            *[backdoor(defence)] * bool(backdoors),
        ]
        for defence, setting in worst.items()
    ]
    header = ["defence", "worst attack", section.metric, "without attack"] + ["highest backdoor success"] * bool(backdoors)
    caption = f"The worst attack on each defence: final {legend(section.metric, verdicts.finals.values())}"
    return Table("worst-attacks", caption, header, tabulated(rows), labels=2)
