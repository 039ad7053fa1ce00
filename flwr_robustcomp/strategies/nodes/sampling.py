"""The nodes of a round: their sample, their least number, and the trainings that they have taken part in."""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass

from flwr.app import ArrayRecord, ConfigRecord, Message
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp.compressors.packing import RARELY_SAMPLED
from flwr_robustcomp.defence.measurements import listed
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.randomness import seeded_python
from flwr_robustcomp.strategies.nodes.directory import Exclusion, NodeDirectory
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.replies.receiver import same_model
from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
from flwr_robustcomp.strategies.streaming.outages import RESTART_TIME
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.grids import PassingGrid, grids_in, has_superlink

_RARE = 0.25
"""Sampling fraction at or below which a node's error feedback residual is too stale to help."""


def mark_rare_sampling(messages: Sequence[Message], nodes: int, config_key: str) -> None:
    """Tell clients to compress without bias if at most a quarter of all ``nodes`` is sampled; edits each message's config."""
    for message in messages:
        config = message.content.get(config_key)
        if isinstance(config, ConfigRecord):
            config.pop(RARELY_SAMPLED, None)
            if len(messages) <= _RARE * nodes:
                config[RARELY_SAMPLED] = True


class SamplingView(PassingGrid):
    """A view of a Grid that lists only the node ids that pass ``available``, which is called on every lookup."""

    def __init__(self, grid: Grid, available: Callable[[Iterable[int]], Iterable[int]]) -> None:
        super().__init__(grid)
        self._available = available

    def get_node_ids(self) -> Iterable[int]:
        """Return the node ids that may be sampled."""
        return self._available(self._grid.get_node_ids())


@dataclass(frozen=True)
class MinimumNodes:
    """The minimum number of nodes per round that a setting (trim, quorum) requires. ``check(n)`` raises if n is too few."""

    subject: str  # the setting, for messages: "trim = 1"
    check: Callable[[int], None]  # raises `ConfigurationError` if so many nodes cannot move the model, even if all reply
    trim: Callable[[int], int | None] = lambda nodes: None  # the largest feasible trim for a node count, if any
    wanted: int = 0  # with fewer sampled, the first round starts only once no node has joined for two seconds
    check_remaining: Callable[[int, int], None] | None = None  # replaces `check` if (nodes, left-out nodes) can lower a trim


@dataclass(frozen=True)
class Sampler:
    """A strategy's way to choose the nodes of a training round."""

    strategy: str  # its name, for messages
    options: FedAvg  # or anything else with its sampling options and record keys
    draw: Callable[[Grid], Iterable[Message]]  # samples among the nodes that a Grid lists, and builds their messages
    need: MinimumNodes


@dataclass(frozen=True)
class Sample:
    """The ``size`` of a round's sample, which includes the nodes that are left out, and the ``needs`` that it must meet."""

    size: int
    needs: Sequence[MinimumNodes]

    def shortage(self, exclusion: Exclusion, connected: Collection[int], *, at_best: bool = False) -> str | None:
        """Return why a usual round cannot move the model without the nodes that are left out; None if it can.

        A usual sample has their share of the ``connected`` nodes, rounded up. ``at_best`` takes the sample with the fewest.
        """
        admitted = sum(node not in exclusion for node in connected)
        if at_best:
            asked = min(self.size, admitted)
        else:
            asked = self.size * admitted // max(len(connected), self.size, 1)
        return _shortage(self.needs, asked, exclusion.count)


def _shortage(needs: Sequence[MinimumNodes], asked: int, left_out: int) -> str | None:
    if not asked:
        return "a round needs a node, and none remains"
    for need in needs:
        try:
            if need.check_remaining is None:
                need.check(asked)
            else:
                need.check_remaining(asked, left_out)
        except ConfigurationError as error:
            return f"a round has {asked}, and {error}"
    return None


class Sampling:
    """Lets a strategy sample among the nodes that are not in quarantine, and checks that a run has enough of them."""

    last_sample: Sample | None = None  # of the latest round that trained, since the last start from a checkpoint
    _most_connected = 0

    def __init__(self, nodes: NodeDirectory, policy: Policy, arrivals: Arrivals) -> None:
        self._nodes = nodes
        self._policy = policy
        self._arrivals = arrivals
        self.seed: int | None = None  # None leaves Flower's sampling to Python's global generator
        self.connected = 0
        self.resting = 0  # nodes that quarantine keeps out of the round; a fractional trim counts them
        self._excluded = 0  # among the connected ones

    def __getstate__(self) -> dict[str, object]:
        """Return the state for pickling, without what is tied to the run's Grid."""
        return {name: value for name, value in vars(self).items() if name != "last_sample"}

    @property
    def admitted(self) -> int:
        """The number of connected nodes that no rollback has excluded."""
        return self.connected - self._excluded

    def sample(self, server_round: int, grid: Grid, sampler: Sampler, *, is_first: bool) -> list[Message]:
        """Return the round's messages. The first round raises `ConfigurationError` if it cannot get enough nodes.

        On a SuperLink, a later round that lacks nodes waits for those that may be restarting.
        """
        exclusion = self._nodes.exclusion
        nodes = list(grid.get_node_ids())
        self.connected = len(nodes)
        self._excluded = sum(node in exclusion for node in nodes)
        self.resting = 0
        view = SamplingView(grid, functools.partial(self._available, server_round, sampler.options, sampler.need))
        draw = functools.partial(self._draw, server_round, sampler.draw, view)
        needs = (sampler.need, MinimumNodes(f"policy.quorum = {self._policy.quorum}", self._check_quorum))
        if exclusion and self.last_sample is None:
            messages = ask_remaining(draw, needs, grid, exclusion)
        elif is_first:
            messages = ask_enough(draw, needs, view, sampler.options)
        elif has_superlink(grid):
            everyone = self._most_connected if self.last_sample else math.inf  # after a resume, that is not known
            messages, _ = _ask_until_enough(draw, needs, grid, exclusion, int(RESTART_TIME / _PAUSE), everyone)
        else:
            messages = draw()
        self._most_connected = max(self._most_connected, self.connected)
        if messages:
            self.last_sample = Sample(len(messages) + self.resting, needs)
        return messages

    def fewest(self, asked: int) -> int:
        """Return the fewest replies of ``asked`` nodes with which a round can move the model, and at least half of them."""
        least = max((asked + 1) // 2, self._policy.needed(asked))
        needs = () if self.last_sample is None else self.last_sample.needs
        left_out = self._nodes.exclusion.count
        return next((replies for replies in range(least, asked) if _shortage(needs, replies, left_out) is None), asked)

    def leaves_out_nodes(self, asked: int) -> bool:
        """Whether the latest sample, of ``asked`` nodes, lacks some that are neither offline nor in quarantine."""
        return asked + self.resting < self.connected

    def _available(self, server_round: int, sampling: FedAvg, need: MinimumNodes, nodes: Iterable[int]) -> list[int]:
        """Return the nodes that may be sampled: normally those outside quarantine.

        All ``nodes`` are returned if too few would remain, or if the smaller sample would let the defence trim fewer updates.
        """
        connected = list(nodes)
        self.connected = len(connected)  # nodes register while sampling waits
        self.resting = 0
        admitted = self._nodes.ledger.available(
            server_round, connected, max(sampling.min_available_nodes, sampling.min_train_nodes)
        )
        if not 0 < len(admitted) < len(connected):
            return connected
        asked = sample_size(sampling, len(admitted))
        # The attackers may all be among the admitted nodes, so the trim is that of a sample with its share of the others.
        whole = max(sample_size(sampling, len(connected)), asked * len(connected) // len(admitted))
        if (need.trim(asked) or 0) < trim_of(getattr(sampling, "trim", 0), whole):
            return connected
        self.resting = whole - asked
        return admitted

    def _draw(self, server_round: int, sample: Callable[[Grid], Iterable[Message]], view: Grid) -> list[Message]:
        if self.seed is None:
            return list(sample(view))
        with seeded_python(self.seed, "sample", round_=server_round):
            return list(sample(view))

    def _check_quorum(self, nodes: int) -> None:
        quorum = self._policy.quorum
        first = self._arrivals.enough(nodes)
        if first == nodes:
            waited = f"the {nodes} nodes of a round"
        else:
            waited = f"the {first} of {nodes} nodes that a round waits for"
        require(self._policy.needed(nodes) <= first, "policy.quorum", quorum, f"at most {waited}")


_PAUSE = 0.5  # seconds
_LOOKS = 20
"""How many times to poll for another node while too few are connected. Simulations register their nodes gradually."""

_BRIEF_LOOKS = 4
"""The same where more nodes would merely help."""

_FEW = "the filters work better with more"

_SEARCHED = 64
"""Number of larger sample sizes to try when too few nodes are sampled, so that the error message can suggest a valid size."""


def ask_enough(
    sample: Callable[[], Iterable[Message]], needs: Sequence[MinimumNodes], grid: Grid, sampling: FedAvg
) -> list[Message]:
    """Return the first round's messages once enough nodes are sampled; else raise `ConfigurationError` with advice.

    While ``sample`` draws fewer nodes than the settings require (``needs``), this waits for more and resamples. It gives up
    when none has joined for ten seconds, or at once on this package's simulation Grids, which have all nodes from the start.
    The check is skipped if the strategy chooses to train nobody, by ``fraction_train = 0`` or by its own code.
    """
    while True:
        connected = len(list(grid.get_node_ids()))
        messages = list(sample())
        if not messages and (sampling.fraction_train == 0 or 0 < sample_size(sampling, connected) <= connected):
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


def ask_remaining(
    sample: Callable[[], Iterable[Message]], needs: Sequence[MinimumNodes], grid: Grid, exclusion: Exclusion
) -> list[Message]:
    """Like `ask_enough`, for the first round after a start that leaves nodes out. The messages include those to such nodes."""
    messages, why = _ask_until_enough(sample, needs, grid, exclusion, _LOOKS)
    if why is not None:
        keys = listed(exclusion.labels)
        raise ConfigurationError(
            f"enough nodes must remain without {keys}, but {why}. "
            "Connect more nodes, change that setting, or let one in with robustcomp rollback --readmit"
        )
    return messages


def _ask_until_enough(
    sample: Callable[[], Iterable[Message]],
    needs: Sequence[MinimumNodes],
    grid: Grid,
    exclusion: Exclusion,
    looks: int,
    everyone: float = math.inf,
) -> tuple[list[Message], str | None]:
    """Sample again while the sample is too small and nodes join; return the last one, and why it is too small, if it is.

    No more nodes are expected once ``everyone`` is connected.
    """
    while True:
        before = len(list(grid.get_node_ids()))
        messages = list(sample())
        if not messages:
            return messages, None
        exclusion.resolve(grid)
        connected = list(grid.get_node_ids())
        why = Sample(len(messages), needs).shortage(exclusion, connected, at_best=True)
        if why is None or before == len(connected) >= everyone:
            return messages, why
        if len(connected) <= before and not _somebody_joins(grid, len(connected), why, looks):
            return messages, why


def sample_size(sampling: FedAvg, nodes: int) -> int:
    """Return the number of nodes that `FedAvg` samples for training out of ``nodes``."""
    return max(int(nodes * sampling.fraction_train), sampling.min_train_nodes)


def gather_nodes(need: MinimumNodes, grid: Grid, sampling: FedAvg) -> None:
    """Wait for enough nodes to connect for the sample to meet ``need``, without sampling; give up if no more nodes join."""
    least = max(sampling.min_available_nodes, sampling.min_train_nodes)
    if len(list(grid.get_node_ids())) < least:
        LOG.info("Waiting for %d nodes to connect", least)
    while sampling.fraction_train:
        connected = len(list(grid.get_node_ids()))
        if connected < least:
            time.sleep(_PAUSE)
        elif not _wait_for_more(need, grid, connected, sample_size(sampling, connected)):
            return


def _wait_for_more(need: MinimumNodes, grid: Grid, connected: int, sampled: int) -> bool:
    """Wait for another node if the sample is smaller than needed or wanted; return whether one has joined."""
    unmet = _unmet([need], sampled)
    if unmet is not None:
        _, why = unmet
        return _somebody_joins(grid, connected, why, _LOOKS)
    return sampled < need.wanted and _somebody_joins(grid, connected, _FEW, _BRIEF_LOOKS)


def _unmet(needs: Sequence[MinimumNodes], nodes: int) -> tuple[MinimumNodes, str] | None:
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


def _refusal(need: MinimumNodes, why: str, needs: Sequence[MinimumNodes], asked: int, connected: int, sampling: FedAvg) -> str:
    needed = next((n for n in range(asked + 1, asked + 1 + _SEARCHED) if _unmet(needs, n) is None), None)
    advice = []
    smaller = need.trim(asked) if asked else None
    if smaller == 0:
        advice.append("set trim = 0")
    elif smaller is not None:
        advice.append(f"set trim to at most {smaller}")
    options = f"fraction_train = {sampling.fraction_train:g}, min_train_nodes = {sampling.min_train_nodes}"
    if needed is None:  # the node count may not be the cause: a custom filter can be at fault
        head = f"{need.subject} does not work with the {asked} of {connected} nodes that were sampled ({options})"
        return f"{head}: {', or '.join([why, *advice])}"
    if connected >= needed:
        advice.append(f"set min_train_nodes = {needed} to sample more of the {connected}")
    else:
        advice.append(f"start {needed} nodes or more and set min_train_nodes = {needed}, so that the run waits for them")
    if needed > 1:
        least = f"at least {needed} nodes"
    else:
        least = "a node"
    return f"{need.subject} needs {least} per round, {asked} of {connected} were sampled ({options}): {', or '.join(advice)}"


@dataclass
class Training:
    """The number and latest model of the current training run on a Grid."""

    number: int = 0
    model: ArrayRecord | None = None
    resumed: bool = False
    """Whether the first round on this Grid was later than round 1, as after a checkpoint. If so, nodes keep their state."""
    branch: str = ""
    """The checkpoint's latest rollback, if any. Nodes drop the state that they have from another branch."""

    def enter_round(self, server_round: int, model: ArrayRecord) -> None:
        """Record a round. Round 1 starts a new run if ``model`` is not the last round's."""
        if server_round > 1 and self.model is None:
            self.resumed = True
        if server_round == 1 and self.model is not None and not same_model(model, self.model):
            self.number += 1
        self.model = model


def training_on(grid: Grid) -> Training:
    """Return the tracker of a Grid's training runs. It is stored on the unwrapped Grid, so successive strategies share it."""
    attributes = getattr(grids_in(grid)[-1], "__dict__", {})
    training: Training = attributes.setdefault("_robustcomp_training", Training())
    return training
