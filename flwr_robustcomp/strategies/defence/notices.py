"""The log's lines about the settings of a `RobustCompressed`: its summary, and the warnings before a round."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import fields

from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.filters.weights import weight_budget
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.rules import Rule
from flwr_robustcomp.strategies.core.filtering import FEWEST_DEFENDED, federation_sizes
from flwr_robustcomp.strategies.core.memory import Memory
from flwr_robustcomp.strategies.defence.pipeline import Pipeline
from flwr_robustcomp.strategies.defence.sizes import Sizes

__all__ = ["log_settings", "roster_warnings"]


def log_settings(pipeline: Pipeline, rule: Rule, memory: Memory | None, *, omits_coordinates: bool) -> None:
    """Log the settings, in the tree that Flower's summaries have."""
    filters = ", then ".join(map(str, pipeline.filters)) or "none"
    if pipeline.chain and not pipeline.filters:
        filters = "only the stages below"
    screen = "none"
    if pipeline.screen.factor is not None:
        screen = f"{pipeline.screen.factor:g} times the median norm"
    decay = "none"
    if memory is not None:
        decay = f"{memory.keep:g}"
    sites = pipeline.sizes.roster.sites.values()
    trusted = sum(site.trusted for site in sites)

    LOG.info("\t│\t├── Filters: %s | rule: %s", filters, rule.name)
    for stage in pipeline.chain:
        parameters = (f"{field.name}={getattr(stage, field.name)!r}" for field in fields(stage) if field.repr)
        LOG.info("\t│\t├── Stage %s: %s", stage.name, ", ".join(parameters))
    if omits_coordinates:
        LOG.info("\t│\t├── Left out: the limit on coordinates, because sparse updates give most coordinates no range")
    LOG.info("\t│\t├── Length screen: %s | sketch: %s | memory: %s", screen, pipeline.sketch.size or "none", decay)
    LOG.info(
        "\t│\t├── Weights: %s | nodes in the roster: %d, %d trusted", _weights_in_words(pipeline.sizes), len(sites), trusted
    )


def _weights_in_words(sizes: Sizes) -> str:
    if sizes.weighting == "examples":
        return "as reported, unless declared"
    if sizes.roster.smallest:
        return "as declared"
    if sizes.weighting == "equal":
        return "equal, whatever 'num-examples' says"
    return "as reported, as far as others vouch"


def roster_warnings(pipeline: Pipeline, trims: Sequence[int | float], sampled: int) -> Iterator[tuple[str, str | None]]:
    """Yield pairs of a topic and its warning, if any, about a roster that does not fit the connected nodes."""
    roster = pipeline.sizes.roster
    if not roster.sites:
        return
    from flwr_robustcomp.strategies.nodes import diagnostics  # noqa: PLC0415 - for a roster only

    believed = pipeline.sizes.weighting == "examples"
    connected = pipeline.sizes.connected
    yield "unlisted", diagnostics.unlisted_warning(roster, connected, believed=believed)
    if roster.smallest and not believed and trims and sampled >= FEWEST_DEFENDED:
        sizes = federation_sizes(connected, roster)
        attackers = max(trim_of(trim, sampled) for trim in trims)
        budget = weight_budget(attackers / sampled, sizes.values())
        yield "uncovered", diagnostics.uncovered_warning(sizes, roster, budget)
