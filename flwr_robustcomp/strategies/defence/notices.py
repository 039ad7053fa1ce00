"""The log's lines about the settings of a `RobustCompressed`: its summary, and the warnings before a round."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields

from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.filters.weights import weight_budget
from flwr_robustcomp.roster import Roster
from flwr_robustcomp.strategies.core.filtering import FEWEST_DEFENDED, federation_sizes
from flwr_robustcomp.strategies.core.memory import Memory
from flwr_robustcomp.strategies.defence.chain import RunFacts, StageChain
from flwr_robustcomp.wire.flower import LOG

__all__ = ["log_settings", "roster_warnings"]


def log_settings(chain: StageChain, facts: RunFacts, memory: Memory | None) -> None:
    """Log the settings, in the tree that Flower's summaries have."""
    filters = ", then ".join(map(str, chain.filters)) or "none"
    if chain.stages and not chain.filters:
        filters = "only the stages below"
    screen = "none"
    if chain.length_screen is not None:
        screen = f"{chain.length_screen:g} times the median norm"
        if chain.auto_screen:
            screen = f"auto, from {screen}"
    decay = "none"
    if memory is not None:
        decay = f"{memory.keep:g}"
    sites = facts.roster.sites.values()
    trusted = sum(site.trusted for site in sites)

    LOG.info("\t│\t├── Filters: %s | rule: %s", filters, chain.rule.name)
    for stage in chain.ordered_stages:
        parameters = (f"{field.name}={getattr(stage, field.name)!r}" for field in fields(stage) if field.repr)
        LOG.info("\t│\t├── Stage %s: %s", stage.name, ", ".join(parameters))
    if chain.default_filters and chain.stages and facts.sparse:
        LOG.info("\t│\t├── Left out: the limit on coordinates, because sparse updates give most coordinates no range")
    LOG.info("\t│\t├── Length screen: %s | sketch: %s | memory: %s", screen, chain.sketch or "none", decay)
    LOG.info(
        "\t│\t├── Weights: %s | nodes in the roster: %d, %d trusted",
        _weights_in_words(chain.weighting, facts.roster),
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


def roster_warnings(chain: StageChain, facts: RunFacts, sampled: int) -> Iterator[tuple[str, str | None]]:
    """Yield pairs of a topic and its warning, if any, about a roster that does not fit the connected nodes."""
    roster = facts.roster
    if not roster.sites:
        return
    from flwr_robustcomp.strategies.nodes import diagnostics  # noqa: PLC0415 - for a roster only

    believed = chain.weighting == "examples"
    connected = facts.connected
    yield "unlisted", diagnostics.unlisted_warning(roster, connected, believed=believed)
    if roster.smallest and not believed and chain.trims and sampled >= FEWEST_DEFENDED:
        sizes = federation_sizes(connected, roster)
        attackers = max(trim_of(trim, sampled) for trim in chain.trims)
        budget = weight_budget(attackers / sampled, sizes.values())
        yield "uncovered", diagnostics.uncovered_warning(sizes, roster, budget)
