"""The log's lines about the settings of a `RobustCompressed`: its summary, and the warnings before a round."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.filters.weights import weight_budget
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.strategies.core.filtering import FEWEST_DEFENDED, federation_sizes
from flwr_robustcomp.strategies.defence.pipeline import root_stage
from flwr_robustcomp.strategies.trusted_root import TrustedRoot

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.robust_compressed import RobustCompressed

__all__ = ["log_settings", "setup_warnings"]


def log_settings(strategy: RobustCompressed, *, omits_coordinates: bool) -> None:
    """Log the settings, in the tree that Flower's summaries have."""
    chain = ", then ".join(map(str, (*strategy.filters, *strategy.clipping))) or "none"
    screen = "none"
    if strategy.length_screen is not None:
        screen = f"{strategy.length_screen:g} times the median norm"
    memory = "none"
    if strategy.memory is not None:
        memory = f"{strategy.memory.keep:g}"
    sites = strategy.roster.sites.values()
    trusted = sum(site.trusted for site in sites)

    LOG.info("\t├──> RobustCompressed settings:")
    LOG.info("\t│\t├── Compressor: %s", strategy.packing)
    LOG.info("\t│\t├── Filters: %s | rule: %s", chain, strategy.rule.name)
    if omits_coordinates:
        LOG.info("\t│\t├── Left out: the limit on coordinates, because sparse updates give most coordinates no range")
    LOG.info("\t│\t├── Length screen: %s | sketch: %s | memory: %s", screen, strategy.sketch or "none", memory)
    LOG.info("\t│\t├── Weights: %s | nodes in the roster: %d, %d trusted", _weights_in_words(strategy), len(sites), trusted)
    LOG.info("\t│\t└── Step: %s | radius: %s", strategy.step, strategy.radius)


def _weights_in_words(strategy: RobustCompressed) -> str:
    if strategy.weighting == "examples":
        return "as reported, unless declared"
    if strategy.roster.smallest:
        return "as declared"
    if strategy.weighting == "equal":
        return "equal, whatever 'num-examples' says"
    return "as reported, as far as others vouch"


def setup_warnings(
    strategy: RobustCompressed, trims: Sequence[int | float], connected: Sequence[int], sampled: int
) -> Iterator[tuple[str, str | None]]:
    """Yield pairs of a topic and its warning, if any: unused options of the root, and a roster that does not fit."""
    root = strategy.root
    stage = root_stage(strategy.clipping)
    if stage and root and root != TrustedRoot(root.train, reply=root.reply):
        yield "unused", f'{stage.name} ignores the loss and the share of the root: filters = "fl-trust" uses them'

    roster = strategy.roster
    if not roster.sites:
        return
    from flwr_robustcomp.strategies.nodes import diagnostics  # noqa: PLC0415 - for a roster only

    believed = strategy.weighting == "examples"
    yield "unlisted", diagnostics.unlisted_warning(roster, connected, believed=believed)
    if roster.smallest and not believed and trims and sampled >= FEWEST_DEFENDED:
        sizes = federation_sizes(connected, roster)
        attackers = max(trim_of(trim, sampled) for trim in trims)
        budget = weight_budget(attackers / sampled, sizes.values())
        yield "uncovered", diagnostics.uncovered_warning(sizes, roster, budget)
