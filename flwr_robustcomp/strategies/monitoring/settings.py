"""The defence's lines in the log: the summary of its settings, and the warnings about a roster."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import fields

from flwr_robustcomp.defence.budget import FEWEST_DEFENDED, federation_sizes
from flwr_robustcomp.defence.chain import Defence
from flwr_robustcomp.defence.choice import StageChoice
from flwr_robustcomp.defence.default import in_running_order
from flwr_robustcomp.defence.filter_chain import Memory
from flwr_robustcomp.defence.measurements import Notice
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.filters.rules import Rule
from flwr_robustcomp.filters.vectors import weight_budget
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.wire.flower import LOG


def log_settings(choice: StageChoice, roster: Roster, rule: Rule, sketch: int | None, memory: Memory | None) -> None:
    """Log the settings, in the tree that Flower's summaries have."""
    filters = ", then ".join(map(str, choice.filters)) or "none"
    if choice.stages and not choice.filters:
        filters = "only the stages below"
    screen = "none"
    if choice.length_screen is not None:
        screen = f"{choice.length_screen:g} times the median norm"
        if "length_screen" in choice.defaults:
            screen = f"auto, from {screen}"
    decay = "none"
    if memory is not None:
        decay = f"{memory.keep:g}"
    sites = roster.sites.values()
    trusted = sum(site.trusted for site in sites)

    LOG.info("\t│\t├── Filters: %s | rule: %s", filters, rule.name)
    for stage in in_running_order(choice.stages, sketch):
        parameters = (f"{field.name}={getattr(stage, field.name)!r}" for field in fields(stage) if field.repr)
        LOG.info("\t│\t├── Stage %s: %s", stage.name, ", ".join(parameters))
    LOG.info("\t│\t├── Length screen: %s | sketch: %s | memory: %s", screen, sketch or "none", decay)
    LOG.info(
        "\t│\t├── Weights: %s | nodes in the roster: %d, %d trusted",
        _weights_in_words(choice.weighting, roster),
        len(sites),
        trusted,
    )


def _weights_in_words(weighting: str, roster: Roster) -> str:
    if weighting == "examples":
        return "as reported, unless declared"
    if roster.smallest:
        return "as declared"
    if weighting == "equal":
        return "equal, whatever 'num-examples' says"
    return "as reported, as far as others vouch"


def roster_warnings(defence: Defence, connected: Sequence[int], sampled: int) -> Iterator[Notice]:
    """Yield the warnings about a roster that does not fit the connected nodes."""
    roster = defence.sizes.roster
    if not roster.sites:
        return
    from flwr_robustcomp.strategies.monitoring import diagnostics  # noqa: PLC0415 - for a roster only

    believed = defence.sizes.weighting == "examples"
    unlisted = diagnostics.unlisted_warning(roster, connected, believed=believed)
    if unlisted is not None:
        yield Notice("unlisted", unlisted)
    if roster.smallest and not believed and defence.trims and sampled >= FEWEST_DEFENDED:
        sizes = federation_sizes(connected, roster)
        attackers = max(trim_of(trim, sampled) for trim in defence.trims)
        budget = weight_budget(attackers / sampled, sizes.values())
        uncovered = diagnostics.uncovered_warning(sizes, roster, budget)
        if uncovered is not None:
            yield Notice("uncovered", uncovered)
