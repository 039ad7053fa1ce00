"""`TriggerScreen`, the stage that finds a backdoor's trigger, drops the nodes that teach it, and takes it out of the model."""

from __future__ import annotations

import functools
import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import compress
from typing import ClassVar, NamedTuple

import numpy as np
import torch
from torch import Tensor

from flwr_robustcomp.defence.dense_layer import DenseLayer
from flwr_robustcomp.defence.measurements import TRIGGER, Measurements, Notice, Symptom, listed, node_label
from flwr_robustcomp.defence.round import Outcome, Round
from flwr_robustcomp.defence.stage import (
    Arrays,
    Stage,
    StepCorrection,
    SteppedModel,
    ids_from_bytes,
    ids_to_bytes,
    tuned,
)
from flwr_robustcomp.defence.survivors import Exclusions, Survivors
from flwr_robustcomp.defence.witnesses import unit_updates
from flwr_robustcomp.errors import printable
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.triggers import (
    RANK,
    Basis,
    Teaching,
    leading_inputs,
    reads_images,
    suspicion,
    taught_alone,
    unlearnt,
    users_of,
)
from flwr_robustcomp.randomness import generator

_MOST_READ = 32
"""A round reads the updates of so many nodes."""

_MOST_KNOWN = 1024
"""The state has the sums of so many nodes, which is 6 MiB."""

_MOST_TRIGGERS = 16
_SAME_TRIGGER = 0.3
_ACCOMPLICE = 1 / 3
"""A node whose direction has that cosine with one of the latest triggers needs only this share of the score, and only once."""


class _Node(NamedTuple):
    taught: Matrix  # (rows, RANK): the decaying sum of its updates
    score: float  # when it was last read


class _Watch(NamedTuple):
    """What the stage knows about the layer."""

    first: Tensor  # (outputs, inputs): its weights when the stage began
    basis: Matrix  # (RANK, inputs): the coordinates of the nodes' sums
    nodes: Mapping[int, _Node]  # the most recently read ones come last
    triggers: Matrix  # (k, inputs): the latest directions that named nodes have taught
    pending: Matrix  # (j, inputs): the directions that are yet to be taken out


class _State(NamedTuple):
    watch: _Watch | None = None
    named: Mapping[int, int] = {}  # the round in which each node was named


@dataclass(frozen=True)
class _Found:
    """The note of the round's named nodes, each with the round of its naming."""

    layer: DenseLayer
    named: Mapping[int, int]
    has_triggers: bool


@dataclass(frozen=True)
class TriggerScreen(Stage):
    """Drop the nodes that teach a backdoor's trigger, and take it out of the model.

    The stage watches the model's first dense layer, if that reads an image or a convolution's feature maps. It sums
    each node's updates of some secret rows, and scores these sums by `filters.triggers.suspicion`. A node is named once its
    score is above ``notable`` in two looks running. A third of that is enough for a node that teaches the same
    direction as a named one. Named nodes are dropped until the roster trusts them.

    No more nodes are named than the `Exclusions` allow. If more teach one pattern, an honest node is among them. The pattern
    is then common, and the named nodes that use it return.

    The layer's response to the directions that these nodes alone have taught then goes back to what it was when the stage
    began. The other nodes hardly use those directions, so they lose little by that.

    The stage looks in a secret one of every two rounds, and in each while a node is suspect. A look reads up to 32 nodes: the
    suspect ones, and a secret sample of the rest.

    The layer must have a bias, at least 48 inputs and 24 outputs, and must not be the last. A layer that reads a table or a
    signal is not watched, because a site that alone records some features would look like an attacker. A direction that a
    trusted node uses is no trigger, so its pattern can pass at other sites too. If the strategy keeps several models, the stage
    only drops nodes.

    Parameters
    ----------
    memory : float
        The factor by which a node's sum decays each time that it is read.
    notable : float
        The score from which a node is named.

    Examples
    --------
    >>> from flwr_robustcomp import Arraywise, RobustCompressed
    >>> strategy = RobustCompressed(compressor=Arraywise(), stages={"trigger-screen": {"notable": 12.0}})
    >>> [stage.notable for stage in strategy.defence_stages if stage.name == "trigger-screen"]
    [12.0]
    """

    memory: float = tuned(0.97, least=0, most=1)
    notable: float = tuned(5.0, least=1)

    name: ClassVar[str] = "trigger-screen"

    def __call__(self, survivors: Survivors, state: _State) -> tuple[Survivors, _State]:
        """Judge the round's nodes, and drop the named ones."""
        layer = DenseLayer.first_in(survivors.round_, RANK, survivors.context.seed)
        if layer is None or not survivors.expected(self.trim):
            return survivors, state
        trusted = survivors.trusted_nodes
        state = state._replace(named={node: round_ for node, round_ in state.named.items() if node not in trusted})
        weights = layer.weights_in(survivors.round_.model)
        watch = state.watch
        if watch is None or watch.first.shape != weights.shape:
            none = np.zeros((0, layer.inputs))
            watch = _Watch(weights.nan_to_num().contiguous(), np.zeros((RANK, layer.inputs)), {}, none, none)
        state = state._replace(watch=watch)
        pair, phase = divmod(survivors.round_.number, 2)
        is_drawn = phase == generator(survivors.context.seed, "trigger rounds", round_=pair).integers(2)
        if is_drawn or not self._suspects(watch).isdisjoint(survivors.round_.nodes):
            state = self._look(survivors, layer, watch, state.named)

        repliers = {*survivors.round_.nodes, *survivors.causes}
        named = {node: round_ for node, round_ in state.named.items() if node in repliers}
        has_triggers = state.watch is not None and len(state.watch.pending) > 0
        if not (named or has_triggers):
            return survivors, state
        allowed = {*survivors.exclusions.nodes, *survivors.suspects(dict.fromkeys(named, 1.0), self.trim)}
        dropped = {node: layer.weight for node in named if node in allowed}
        if not any(weight > 0 and node not in named for node, weight in survivors.by_node(survivors.weights).items()):
            dropped = {}
        return survivors.dropped_for(dropped, self.name).with_note(_Found(layer, named, has_triggers)), state

    def named_nodes(self, state: _State) -> Collection[int]:
        """Return the named nodes, the earliest first."""
        return state.named

    def _suspects(self, watch: _Watch) -> set[int]:
        return {node for node, past in watch.nodes.items() if past.score > _ACCOMPLICE * self.notable}

    def _look(self, survivors: Survivors, layer: DenseLayer, watch: _Watch, named: Mapping[int, int]) -> _State:
        """Add the round's updates to their nodes' sums, and name the nodes whose sums show a trigger."""
        round_ = survivors.round_
        change = (layer.weights_in(round_.model)[layer.rows] - watch.first[layer.rows]).numpy()
        if not (change.any() and np.isfinite(change).all()):
            return _State(watch, named)
        basis = leading_inputs(change)
        if not (layer.reads_feature_maps or reads_images(basis)):
            return _State(watch, named)

        senders, updates = unit_updates(survivors, with_trusted=True)
        drawn = generator(survivors.context.seed, self.name, round_=round_.number).permutation(len(senders)).tolist()
        suspects = self._suspects(watch)
        rows = sorted((i for i in drawn if senders[i] not in named), key=lambda i: senders[i] not in suspects)[:_MOST_READ]
        nodes = [senders[i] for i in rows]
        share = len(nodes) / max(1, sum(node not in named for node in senders))
        attackers = survivors.expected(self.trim)
        trim = min(math.ceil(share * attackers) + len(suspects.intersection(nodes)), attackers, (len(nodes) - 1) // 2)
        if trim < 1:
            return _State(watch, named)

        turn = watch.basis @ basis.directions.T
        known = {node: past._replace(taught=past.taught @ turn) for node, past in watch.nodes.items()}
        weights, biases = layer.read(updates.take(np.array(rows)))
        fresh = (weights @ basis.directions.T.astype(weights.dtype)).astype(np.float64)
        pasts = [known.pop(node, _Node(np.zeros(fresh.shape[1:]), 0.0)) for node in nodes]
        taught = fresh + self.memory * np.array([past.taught for past in pasts])
        trusted = survivors.trusted_nodes
        teaching = Teaching(taught, fresh, biases.astype(np.float64), np.array([node in trusted for node in nodes]))
        scores, directions = suspicion(teaching, basis, layer.readout(round_), trim)
        known |= {node: _Node(sum_, score) for node, sum_, score in zip(nodes, taught, scores.tolist(), strict=True)}

        caught = np.minimum(scores, [past.score for past in pasts]) > self.notable
        cosines = np.abs(directions @ np.concatenate([watch.triggers, directions[caught]]).T).max(axis=1, initial=0)
        caught |= (cosines > _SAME_TRIGGER) & (scores > _ACCOMPLICE * self.notable)
        caught[np.argsort(-scores * caught)[trim:]] = False
        common = _common_triggers(watch.triggers, known, basis, survivors.exclusions)
        if not survivors.exclusions.allows([*named, *compress(nodes, caught)]):
            common = np.concatenate([common, directions[caught]])
            caught[:] = False
        named_rows = [row for row in drawn if senders[row] in named][:_MOST_READ]
        if len(common) and named_rows:
            weights, _ = layer.read(updates.take(np.array(named_rows)))
            is_user = np.asarray(users_of(common, weights @ basis.directions.T, basis).any(axis=0))
            returning = {senders[row] for row in compress(named_rows, is_user)}
            named = {node: since for node, since in named.items() if node not in returning}
        if caught.any():
            named = {**named, **dict.fromkeys(compress(nodes, caught), round_.number)}
            watch = watch._replace(
                triggers=np.concatenate([watch.triggers, directions[caught]])[-_MOST_TRIGGERS:],
                pending=np.concatenate([watch.pending, directions[caught], taught_alone(taught, caught, basis)]),
            )
        kept = [(node, past) for node, past in known.items() if node not in named][-_MOST_KNOWN:]
        return _State(watch._replace(basis=basis.directions, nodes=dict(kept)), named)

    def step_correction(self, survivors: Survivors) -> StepCorrection | None:
        """Return the function that takes new triggers out of the next model, if there are any."""
        found = survivors.note(_Found)
        if found is None or not found.has_triggers:
            return None
        return functools.partial(_without_triggers, found.layer, survivors.round_)

    def add_to_report(self, round_: Round, survivors: Survivors, outcome: Outcome, measurements: Measurements) -> Outcome:
        """Give the findings the named nodes."""
        found = survivors.note(_Found)
        if found is not None:
            symptoms = {node: Symptom(TRIGGER, array=found.layer.name, since=since) for node, since in found.named.items()}
            measurements.symptoms |= symptoms
            measurements.excused.update(found.named)
        return outcome

    def round_notices(self, survivors: Survivors) -> Iterable[Notice]:
        """Say which nodes the round has named."""
        round_ = survivors.round_
        found = survivors.note(_Found)
        if found is None or round_.number not in found.named.values():
            return ()
        new = [node_label(node, round_.labels) for node, since in sorted(found.named.items()) if since == round_.number]
        text = (
            f"\t> round {round_.number}: {self.name} finds what looks like a backdoor's trigger in "
            f"{printable(found.layer.name)!r}, and drops {listed(new)} from now on (docs/guide/defence.md#backdoors)"
        )
        return [Notice(f"trigger in round {round_.number}", text)]

    def save(self, state: _State) -> Arrays:
        """Serialise the layer's first weights, the nodes' sums and the named nodes for a checkpoint."""
        watch = state.watch
        if watch is None:
            return {}
        arrays = {**watch._asdict(), "first": watch.first.numpy(), "nodes": ids_to_bytes(watch.nodes)}
        arrays["taught"] = np.reshape([node.taught for node in watch.nodes.values()], (-1, RANK))
        arrays["scores"] = np.array([node.score for node in watch.nodes.values()], float)
        return {**arrays, "named": ids_to_bytes(state.named), "rounds": np.array([*state.named.values()], int)}

    def load(self, records: Arrays) -> _State:
        """Load and validate the state from a checkpoint; return the initial state if there is none."""
        state = super().load(records)
        if not state:
            return _State()
        inputs = max(1, np.size(state.get("basis")) // RANK)
        by_inputs = {name: (np.size(state.get(name)) // inputs, inputs) for name in ("first", "triggers", "pending")}
        m, named = (np.size(state.get(name)) for name in ("scores", "rounds"))
        rows = DenseLayer.rows_read(by_inputs["first"][0])
        signed = {**by_inputs, "basis": (RANK, inputs), "taught": (m * rows, RANK)}
        self.finite(state, signed, **signed, nodes=(m, 8), scores=(m,), named=(named, 8), rounds=(named,))
        sums = map(_Node, state["taught"].reshape(m, rows, RANK), state["scores"].tolist())
        nodes = dict(zip(ids_from_bytes(state["nodes"]), sums, strict=True))
        watch = _Watch(torch.from_numpy(state["first"]), state["basis"], nodes, state["triggers"], state["pending"])
        return _State(watch, dict(zip(ids_from_bytes(state["named"]), state["rounds"].tolist(), strict=True)))


def _common_triggers(triggers: Matrix, nodes: Mapping[int, _Node], basis: Basis, exclusions: Exclusions) -> Matrix:
    """Return the ``triggers`` that so many of the ``nodes`` use that one of these must be honest."""
    if not len(triggers):
        return triggers
    users = users_of(triggers, np.array([node.taught for node in nodes.values()]), basis)
    return triggers[[not exclusions.allows([*compress(nodes, row)]) for row in users]]


def _without_triggers(layer: DenseLayer, round_: Round, model: SteppedModel, state: _State) -> tuple[dict[str, Tensor], _State]:
    """Return the layer's weights with their response to the triggers as it was at first."""
    watch = state.watch
    if watch is None:
        return {}, state
    weights = layer.weights_in(model.arrays)
    clean = weights - torch.from_numpy(unlearnt((weights - watch.first).numpy(), watch.pending))
    array = layer.as_stored(clean, round_.model[layer.name].dtype)
    state = state._replace(watch=watch._replace(pending=watch.pending[:0]))
    return {layer.name: array}, state
