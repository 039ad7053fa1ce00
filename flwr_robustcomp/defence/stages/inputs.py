"""`InputScreen`, the strict stage that drops nodes whose inputs the others lack, such as a backdoor's trigger."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import numpy as np

from flwr_robustcomp.defence.measurements import OTHER_INPUTS, Measurements, Notice, Symptom
from flwr_robustcomp.defence.packed_updates import PackedUpdates
from flwr_robustcomp.defence.round import Outcome, Round
from flwr_robustcomp.defence.stage import Arrays, Stage, ids_from_bytes, ids_to_bytes, tuned
from flwr_robustcomp.defence.survivors import Survivors
from flwr_robustcomp.defence.witnesses import unit_updates
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.input_profiles import ROWS, Profiles, has_inputs_first, input_profiles, novelty, watched_arrays
from flwr_robustcomp.randomness import generator

# A finding's first round.
_ORDINARY = 0.5  # a novelty that shows nothing
_JUMP = 3  # a novelty that grows by this factor shows something new, also at a node that always stood out a little
_LAG = 2  # a profile is an average, and can hide a trigger for so many rounds

_MOST_ENTRIES = 1 << 22
_MOST_NODES = 1 << 12
"""The bounds on the state: 16 MiB of profiles, of so many nodes."""


class _Suspicion(NamedTuple):
    novelty: float = 0.0  # at the last look
    array: int = 0  # the index of the array that stands out most
    peak: float = 0.0  # the highest lasting novelty, fading
    evidence: float = 0.0  # the node is named from 1 on
    looked: int = 0  # the round of the last look
    calm: int = 0  # the last round in which it looked ordinary, or after which its novelty jumped

    @property
    def named(self) -> bool:
        return self.evidence >= 1

    @property
    def since(self) -> int:
        return max(1, self.calm - _LAG)


@dataclass(frozen=True)
class _Named:
    """The note of the named nodes' symptoms."""

    symptoms: Mapping[int, Symptom]


class _State(NamedTuple):
    looked: int = 0  # the round of the last look
    arrays: tuple[int, ...] = ()  # the indices of the arrays that were watched then
    profiles: Mapping[int, Profiles] = {}  # by node id, decaying sums with all these arrays' columns side by side
    suspicions: Mapping[int, _Suspicion] = {}  # the most recently seen nodes come last


@dataclass(frozen=True)
class InputScreen(Stage):
    """Drop the nodes whose inputs the others lack, and name them for the finding "other inputs". Strict runs have this stage.

    A trigger, a watermark and another device all look like this. The rows of a layer's update are combinations of that layer's
    inputs. A node's *profile* p has each input's share of their span, summed over rounds (`input_profiles`). With a the
    allowance, a multiple of each input's (t + 1)-th largest share, its *novelty* is

        sum_j p_j log max(1, p_j / a_j),

    in units of what chance and the other nodes reach (`novelty`). Trusted nodes are not watched.

    The multiple is min(2.5, 1.3 + 8 c^2), where the *contrast* c is the profiles' median L1 distance from equal shares. So it
    is smaller where Adam has evened them out. In each array, at most t nodes have a novelty above 1.

    The stage drops up to t updates with max(novelty, the remembered novelty) > 1. A node is named once its novelty has stayed
    above ``notable``. Named nodes come first. A sample loses all that the `Exclusions` allow, if most of the round and over 2t
    updates remain, and no size is declared or believed.

    A sample can hold more attackers by chance. So among sampled nodes, the allowance comes from the (2t + 1)-th largest share,
    or from the median if that is larger, and a ``notable`` novelty counts as being named.

    A round reads 32 consecutive rows of each watched array, from a secret offset. The stage keeps one number for each node and
    input, up to 16 MiB and 4,096 nodes. Beyond that it forgets the nodes that it has not seen for longest, the named ones last.

    It watches the matrices and kernels that most nodes train, up to 65,536 columns together, and the last layer only if there
    is no other. It infers from the shapes whether a layer's outputs come first, as in PyTorch, or last, as in Keras and Flax.

    A trigger can hide in an array that is not read, in one that is read the wrong way round, such as a PyTorch embedding, in a
    faint pattern, or at more than t nodes. Each honest site that is dropped can use up a drop that an attacker would have had.

    Parameters
    ----------
    memory : float
        The factor by which a node's earlier profiles decay with each round. They wait while the node is not sampled.
    notable : float
        The `novelty` above which a look adds to the evidence, and below which it takes some away, as in a CUSUM test. It is
        higher for a node with fewer examples than most, because a few examples always have something of their own.
    fading : float
        A novelty above 1 in two looks running is remembered, and shrinks by this factor with each look, down to 1.
        A trigger shows best early: later, the model has learnt it, or each node's own hard examples hide it.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp import Aggregator
    >>> from flwr_robustcomp.stages import InputScreen
    >>> updates = np.random.default_rng(0).normal(size=(5, 64, 400))  # of a layer with 400 inputs
    >>> updates[1:, :, :16] = 0  # only node 0 has ever seen the first 16
    >>> aggregate = Aggregator(trim=1, filters=[InputScreen()])
    >>> _ = aggregate([{"weight": update} for update in updates])
    >>> aggregate.weights
    {0: 0.0, 1: 0.25, 2: 0.25, 3: 0.25, 4: 0.25}
    """

    memory: float = tuned(0.9, least=0, most=1)
    notable: float = tuned(4.0, least=1)
    fading: float = tuned(0.99, least=0, most=1)

    name: ClassVar[str] = "input-screen"

    def __call__(self, survivors: Survivors, state: _State) -> tuple[Survivors, _State]:
        """Update the suspicions, and name and drop such nodes."""
        state = self._look(survivors, state)
        suspicions = _of_round(survivors, state)
        symptoms = {
            node: Symptom(OTHER_INPUTS, suspicion.peak, survivors.array_names[suspicion.array], since=suspicion.since)
            for node, suspicion in suspicions.items()
            if suspicion.named
        }
        if symptoms:
            survivors = survivors.with_note(_Named(symptoms))
        blatant = {node: seen.array for node, seen in suspicions.items() if self._is_blatant(node, seen, survivors)}
        if self._can_do_without(survivors, blatant):
            survivors = survivors.dropped_for(blatant, self.name)
        excess = {node: max(suspicion.novelty, suspicion.peak) - 1 for node, suspicion in suspicions.items()}
        suspects = {node: suspicions[node].array for node in survivors.suspects(excess, self.trim)}
        return survivors.dropped_for(suspects, self.name), state

    def named_nodes(self, state: _State) -> Collection[int]:
        """Return the named nodes, the most suspect first."""
        peaks = {node: suspicion.peak for node, suspicion in state.suspicions.items() if suspicion.named}
        return sorted(peaks, key=lambda node: -peaks[node])

    def add_to_report(self, round_: Round, survivors: Survivors, outcome: Outcome, measurements: Measurements) -> Outcome:
        """Give the findings the named nodes, and excuse the drops, which take weaker evidence than a finding needs."""
        named = survivors.note(_Named)
        if named is not None:
            measurements.symptoms |= named.symptoms
        dropped = [node for node, verdict in outcome.filtered.items() if verdict.filter == self.name]
        measurements.excused.update(dropped)
        return outcome

    def round_notices(self, survivors: Survivors) -> Iterable[Notice]:
        """Say what the stage drops, or warn that it cannot see this model's inputs."""
        if survivors.directions is None:
            return ()
        link = "(docs/guide/defence.md#strict-limits)"
        if not watched_in(survivors):
            return [Notice("blind", f"strict cannot look for triggers, because no array's shape shows a layer's inputs {link}")]
        text = f"The run is strict: it drops nodes whose inputs the others lack, also sound ones {link}"
        return [Notice("strict", text, logging.INFO)]

    def _most_marking(self, survivors: Survivors) -> int:
        """Return how many of the round's nodes may share a trigger."""
        return (2 if survivors.context.sampled else 1) * survivors.expected(self.trim)

    def _look(self, survivors: Survivors, state: _State) -> _State:
        """Add the round's updates to their nodes' profiles, and judge these."""
        number = survivors.round_.number
        widths = watched_in(survivors)
        if not widths:
            return state
        nodes, updates = unit_updates(survivors)
        trim = min(self._most_marking(survivors), (len(nodes) - 1) // 2)
        if trim < 1:
            return state

        fresh = _read_profiles(updates, widths, generator(survivors.context.seed, "input rows", round_=number))
        columns = sum(widths.values())
        known = {node: past for node, past in state.profiles.items() if past.size == columns}
        if state.arrays != tuple(widths):
            known = {}
        decay = self.memory ** max(1, number - state.looked)
        profiles = [new + decay * past for new, past in zip(fresh, _past_profiles(nodes, known, columns), strict=True)]
        novelties = _novelties(profiles, widths, trim)

        suspicions = dict(state.suspicions)
        arrays = tuple(widths)
        for node, profile, of_node, leeway in zip(nodes, profiles, novelties, _leeways(survivors, nodes), strict=True):
            past = suspicions.pop(node, _Suspicion())
            seen = _Suspicion(float(of_node.max()), arrays[of_node.argmax()], looked=number)
            suspicions[node] = self._after(past, seen, leeway * self.notable)
            known[node] = profile
        capacity = min(_MOST_NODES, _MOST_ENTRIES // columns)
        kept = sorted(suspicions, key=lambda node: suspicions[node].named)[-capacity:]
        unknown = np.zeros(columns, np.float32)
        kept_profiles = {node: known.get(node, unknown) for node in kept}
        return _State(number, arrays, kept_profiles, {node: suspicions[node] for node in kept})

    def _after(self, past: _Suspicion, seen: _Suspicion, notable: float) -> _Suspicion:
        """Return a node's suspicion after a look. No single look can name it."""
        peak = self.fading * past.peak
        array = past.array
        if seen.novelty > peak:
            array = seen.array
        if min(seen.novelty, past.novelty) > 1:
            peak = max(peak, seen.novelty)
        calm = past.calm
        if seen.novelty > _JUMP * past.novelty and not past.evidence:
            calm = past.looked
        if max(peak, seen.novelty) <= 1:
            return seen._replace(calm=seen.looked if seen.novelty < _ORDINARY else calm)
        evidence = past.evidence
        if not past.named:
            evidence += math.log2(np.clip(seen.novelty / notable, 1 / 2, 2)) / 2
        return _Suspicion(seen.novelty, array, peak, max(0.0, evidence), seen.looked, calm)

    @property
    def record(self) -> str:
        """The name of the checkpoint record."""
        return "robustcomp.stage.inputs"

    def save(self, state: _State) -> Arrays:
        """Serialise the profiles and suspicions for a checkpoint."""
        if not state.suspicions:
            return {}
        by_node = {"profiles": [*state.profiles.values()], "suspicions": [*state.suspicions.values()]}
        return {"looked": state.looked, "arrays": state.arrays, "nodes": ids_to_bytes(state.profiles), **by_node}

    def load(self, records: Arrays) -> _State:
        """Load and validate the state from a checkpoint; return the initial state if there is none."""
        state = super().load(records)
        if not state:
            return _State()
        m = max(1, np.size(state.get("nodes")) // 8)
        columns = np.size(state.get("profiles")) // m
        watched = np.size(state.get("arrays"))
        self.finite(state, looked=(), arrays=(watched,), nodes=(m, 8), profiles=(m, columns), suspicions=(m, 6))
        nodes = ids_from_bytes(state["nodes"])
        profiles = dict(zip(nodes, state["profiles"], strict=True))
        suspicions = {
            node: _Suspicion(last, int(array), peak, evidence, int(looked), int(calm))
            for node, (last, array, peak, evidence, looked, calm) in zip(nodes, state["suspicions"].tolist(), strict=True)
        }
        return _State(int(state["looked"]), tuple(state["arrays"].tolist()), profiles, suspicions)

    def _is_blatant(self, node: int, suspicion: _Suspicion, survivors: Survivors) -> bool:
        if suspicion.named and node in survivors.exclusions.nodes:
            return True
        return survivors.context.sampled and suspicion.novelty > self.notable

    def _can_do_without(self, survivors: Survivors, nodes: Collection[int]) -> bool:
        """Whether the others are most of the round, and outvote t attackers even if ``nodes`` are all honest."""
        if (survivors.updates.believed & ~survivors.spared).any():  # no cap would keep the attackers' weight below half
            return False
        others = sum(weight > 0 and node not in nodes for node, weight in survivors.by_node(survivors.weights).items())
        return others > max(len(_repliers(survivors)) / 2, 2 * survivors.attackers(self.trim))


def watched_in(survivors: Survivors) -> dict[int, int]:
    """Return the `watched_arrays` among those that most nodes train. Folding mixes a layer's inputs, and so hides them."""
    round_ = survivors.round_
    if not len(round_):
        return {}
    frozen = 2 * np.count_nonzero(round_.array_norms(), axis=0) <= len(round_)
    widths = watched_arrays(round_.layout.shapes, set(np.flatnonzero(frozen).tolist()))
    folded = round_.folding.arrays
    return {array: width for array, width in widths.items() if array not in folded}


def _repliers(survivors: Survivors) -> set[int]:
    """Return the nodes of the round, also those that a stage has removed."""
    return {*survivors.round_.nodes, *survivors.causes}


def _of_round(survivors: Survivors, state: _State) -> dict[int, _Suspicion]:
    """Return the suspicions of the round's nodes, unless they are trusted by now."""
    nodes = _repliers(survivors) - survivors.trusted_nodes
    arrays = len(survivors.round_.layout.shapes)
    return {node: past for node, past in state.suspicions.items() if node in nodes and past.array < arrays}


def _read_profiles(updates: PackedUpdates, widths: Mapping[int, int], rng: np.random.Generator) -> Iterator[Profiles]:
    """Yield each update's profile in a sample of rows, with the arrays' columns side by side."""
    shapes = updates.layout.shapes
    bands = {array: _draw_band(math.prod(shapes[array]) // width, rng) for array, width in widths.items()}
    if has_inputs_first(shapes):
        batches = updates.batches(max(math.prod(shapes[array]) for array in widths))
        readers = [batch.decoded_columns(bands) for batch in batches]
    else:
        mean_width = sum(widths.values()) // len(widths)  # batches that suit the widest array would cost too many calls
        readers = [batch.decoded_rows(bands) for batch in updates.batches(ROWS * mean_width)]
    for reader in readers:
        yield from np.hstack([*map(input_profiles, reader)])


def _draw_band(outputs: int, rng: np.random.Generator) -> range:
    """Draw `ROWS` consecutive outputs of a layer. Those at its edges are as likely as any."""
    stop = min(outputs, ROWS * (1 + int(rng.integers(outputs)) // ROWS))
    return range(max(0, stop - ROWS), stop)


def _past_profiles(nodes: Sequence[int], known: Mapping[int, Profiles], columns: int) -> list[Profiles]:
    """Return the nodes' profiles so far. A newcomer gets the median, or its one noisy round would stand out among averages."""
    unknown = np.zeros(columns, np.float32)
    pasts = [known.get(node, unknown) for node in nodes]
    if all(past.any() for past in pasts):
        return pasts
    median = np.median(pasts, axis=0, overwrite_input=True)
    return [past if past.any() else median for past in pasts]


def _novelties(profiles: Sequence[Profiles], widths: Mapping[int, int], trim: int) -> Matrix:
    """Return each node's `novelty` in each watched array, shape (m, arrays)."""
    by_array = np.split(np.array(profiles), np.cumsum([*widths.values()])[:-1], axis=1)
    return np.stack([novelty(part, trim) for part in by_array], axis=1)


def _leeways(survivors: Survivors, nodes: Sequence[int]) -> Matrix:
    """Return the root of how many times fewer examples than the median each node reports, and at least 1."""
    reported = {update.node_id: max(update.weight or 1, 1) for update in survivors.round_.updates}
    sizes = np.array([reported[node] for node in nodes], float)
    return np.asarray(np.sqrt(np.median(sizes) / sizes).clip(min=1))
