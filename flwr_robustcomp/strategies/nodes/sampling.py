"""Node sampling: quarantined nodes are hidden, and a run with too few nodes does not start."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from flwr.app import ConfigRecord, Message
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.flower import LOG
from flwr_robustcomp.flower.grids import PassingGrid
from flwr_robustcomp.packing import RARELY_SAMPLED

__all__ = ["Need", "SamplingView", "ask_enough", "gather_nodes", "mark_rare_sampling", "sample_size"]

_RARE = 0.25
"""The largest share of sampled nodes at which a residual waits too long to be of use."""


def mark_rare_sampling(messages: Sequence[Message], nodes: int, config_key: str) -> None:
    """Say in the config of a round's messages whether they go to few of all nodes; in place, as Flower sets the round."""
    for message in messages:
        if isinstance(config := message.content.get(config_key), ConfigRecord):
            config.pop(RARELY_SAMPLED, None)
            if len(messages) <= _RARE * nodes:
                config[RARELY_SAMPLED] = True


class SamplingView(PassingGrid):
    """Any Grid with only those node ids that ``available`` leaves; it is asked anew each time, for nodes come and go."""

    def __init__(self, grid: Grid, available: Callable[[Iterable[int]], Iterable[int]]) -> None:
        super().__init__(grid)
        self._available = available

    def get_node_ids(self) -> Iterable[int]:
        """Return the node ids that may be sampled."""
        return self._available(self._grid.get_node_ids())


@dataclass(frozen=True)
class Need:
    """Something that needs a number of nodes."""

    subject: str  # what it is, as the user wrote it: "trim = 1"
    check: Callable[[int], None]  # raises `ConfigurationError` if so many nodes cannot move the model, even if all reply
    trim: Callable[[int], int | None] = lambda nodes: None  # the largest that works with so many nodes, if any does
    wanted: int = 0  # with fewer sampled, the first round starts only once no node has joined for two seconds


_PAUSE = 0.5  # seconds
_LOOKS, _BRIEF_LOOKS = 20, 4
"""How often to look for nodes that join before those that are there count as all: stock simulation registers them gradually."""

_FEW = "the filters work better with more"

_SEARCHED = 64
"""How many numbers of nodes are tried to find the least that is enough."""


def ask_enough(sample: Callable[[], Iterable[Message]], needs: Sequence[Need], grid: Grid, sampling: FedAvg) -> list[Message]:
    """Return the messages of the first round, or raise a `ConfigurationError` that says what to set if no round can succeed.

    While ``sample`` draws too few nodes for one of the needs, this waits until nobody has joined for ten seconds, and samples
    anew. Grids that have all of their nodes from the start, which tell ``partition_of``, are not waited for. Where
    ``fraction_train`` is 0, nobody is to train, and nothing is checked.
    """
    while True:
        connected = len(list(grid.get_node_ids()))
        messages = list(sample())
        if not messages and sampling.fraction_train == 0:
            return messages
        unmet = _unmet(needs, len(messages))
        if unmet is None:
            few = len(messages) < max(need.wanted for need in needs)
            if few and _somebody_joins(grid, connected, _FEW, _BRIEF_LOOKS):
                continue
            return messages
        need, why = unmet
        if not _somebody_joins(grid, connected, why, _LOOKS):
            raise ConfigurationError(_refusal(need, why, needs, len(messages), max(connected, len(messages)), sampling))


def sample_size(sampling: FedAvg, nodes: int) -> int:
    """Return how many of so many nodes `FedAvg` asks to train."""
    return max(int(nodes * sampling.fraction_train), sampling.min_train_nodes)


def gather_nodes(need: Need, grid: Grid, sampling: FedAvg) -> None:
    """Wait for nodes as `ask_enough` does, but sample none: a user's ``configure_train`` may count its calls."""
    least = max(sampling.min_available_nodes, sampling.min_train_nodes)
    if len(list(grid.get_node_ids())) < least:
        LOG.info("Waiting for %d nodes to connect", least)
    while sampling.fraction_train:
        connected = len(list(grid.get_node_ids()))
        sampled = sample_size(sampling, connected)
        unmet = _unmet([need], sampled)
        why, looks = (unmet[1], _LOOKS) if unmet else (_FEW, _BRIEF_LOOKS)
        if connected < least:
            time.sleep(_PAUSE)
        elif not ((unmet or sampled < need.wanted) and _somebody_joins(grid, connected, why, looks)):
            return


def _unmet(needs: Sequence[Need], nodes: int) -> tuple[Need, str] | None:
    for need in needs:
        try:
            require(nodes > 0, "nodes", nodes, "at least 1")
            need.check(nodes)
        except ConfigurationError as error:
            return need, str(error)
    return None


def _somebody_joins(grid: Grid, connected: int, why: str, looks: int) -> bool:
    if getattr(grid, "partition_of", None) is not None:
        return False
    LOG.info("Waiting up to %g s for more nodes, %d are connected: %s", looks * _PAUSE, connected, why)
    for _ in range(looks):
        time.sleep(_PAUSE)
        if len(list(grid.get_node_ids())) > connected:
            return True
    return False


def _refusal(need: Need, why: str, needs: Sequence[Need], asked: int, connected: int, sampling: FedAvg) -> str:
    needed = next((n for n in range(asked + 1, asked + 1 + _SEARCHED) if _unmet(needs, n) is None), None)
    advice = []
    if asked and (smaller := need.trim(asked)) is not None:
        advice.append(f"set trim = {smaller}" if smaller == 0 else f"set trim to at most {smaller}")
    options = f"fraction_train = {sampling.fraction_train:g}, min_train_nodes = {sampling.min_train_nodes}"
    if needed is None:  # perhaps it is not about their number: a filter of somebody's own can be at fault
        head = f"{need.subject} does not work with the {asked} of {connected} nodes that were sampled ({options})"
        return f"{head}: {', or '.join([why, *advice])}"
    if connected >= needed:
        advice.append(f"set min_train_nodes = {needed} to sample more of the {connected}")
    else:
        advice.append(f"start {needed} nodes or more and set min_train_nodes = {needed}, so that the run waits for them")
    least = f"at least {needed} nodes" if needed > 1 else "a node"
    return f"{need.subject} needs {least} per round, {asked} of {connected} were sampled ({options}): {', or '.join(advice)}"
