"""`LearntWeights`, the stage that weights each node by what its updates do for the server's clean examples."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, NamedTuple, cast

import numpy as np
from flwr.app import RecordDict
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.implicit_gram import rough_dots
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import Matrix, Opposition, Vectors
from flwr_robustcomp.filters.base import shortening
from flwr_robustcomp.filters.weights import Weights
from flwr_robustcomp.strategies.core.filtering import LONGEST
from flwr_robustcomp.strategies.core.finish import Finish
from flwr_robustcomp.strategies.core.next_model import stepped
from flwr_robustcomp.strategies.core.round import Outcome, Round
from flwr_robustcomp.strategies.defence.agreement import RECORD, Agreement
from flwr_robustcomp.strategies.defence.context import RunContext
from flwr_robustcomp.strategies.defence.earlier.root_reputation import Evidence, Reputation, Standing, middle_third
from flwr_robustcomp.strategies.defence.earlier.survivors import Grant, Learnt, extended
from flwr_robustcomp.strategies.defence.filter_chain import FilterChain
from flwr_robustcomp.strategies.defence.length_screen import LengthScreen
from flwr_robustcomp.strategies.defence.stage import Notice, Stage
from flwr_robustcomp.strategies.defence.state import ids_from_bytes, ids_to_bytes
from flwr_robustcomp.strategies.defence.survivors import REPORTED, Cause, Survivors
from flwr_robustcomp.strategies.nodes import symptoms
from flwr_robustcomp.strategies.root.arrays import array_factors, bounded_buffers
from flwr_robustcomp.strategies.root.training import trained_update
from flwr_robustcomp.strategies.root.trusted_root import TrustedRoot

__all__ = ["Learnt", "LearntWeights"]

_ORDINARY = 3.0
"""The largest norm and size of a curbed node, as multiples of the usual ones."""

_MARGIN = 1.5
"""Such a node's update is also clipped to this multiple of the (t + 1)-th largest norm, as in `LengthClipping`."""

_GROWTH = 1.2
"""From one round to the next, the root's norm counts as growing by at most this factor."""

_PROBE = 0.75
"""The share of the step at which the root trains.

Near its start, the root cannot see what an update breaks. At its end, attackers who overshoot make honest updates look harmful.
"""

_BRAKING = (0.2, 1.2)
_SHORTEST = 0.1
"""The step shrinks to the last value as its updates' mean cosine falls through so many standard deviations below zero."""

_FALLBACK = f"{RECORD}.without-root"


class _State(NamedTuple):
    reputation: Reputation
    root_norm: float
    agreement: Agreement = Agreement()  # over the rounds since the root last worked


@dataclass(frozen=True)
class LearntWeights(Stage):
    """Learn each node's weight from the clean examples of a `TrustedRoot`, whose own update never enters the model.

    The root trains once, from a candidate model on the way of the present weights' step. An update that points the root's way
    should count more, and one that points against it less (`Reputation`). FedLAW (Li et al. 2023) and MeritFed (Tupitsa et al.
    2024) also learn aggregation weights from clean data, by several steps of descent in each round.

    The examples also lift the limits that cost honest nodes accuracy. The candidate has a large node's long update and reported
    size, up to ``most`` times the usual ones. If that update does not help there, the node is *curbed* to ordinary limits, in
    this round and the next. A node whose direction has lately been better than most is spared by the later stages. These stay
    for all others, because clean examples cannot see a backdoor.

    The usual norm is the root's last one, within the nodes' middle third. The strategy sets ``root``, the ``step_size``
    with which the candidate follows the mean, and whether it ``reads_sizes`` that the nodes report.
    """

    most: float = 15.0
    root: TrustedRoot | None = field(default=None, repr=False)
    step_size: float = field(default=1.0, repr=False)
    reads_sizes: bool = field(default=True, repr=False)

    name: ClassVar[str] = "learnt-weights"
    uses_root: ClassVar[bool] = True
    needs_screen: ClassVar[bool] = False

    def for_chain(self, chain: Sequence[Stage], context: RunContext) -> Stage:
        """Return the stage with the run's root and settings."""
        root = cast("TrustedRoot", context.root)
        return replaced(self, root=root, step_size=context.step_size, reads_sizes=context.reads_sizes)

    def __call__(self, survivors: Survivors, state: _State) -> tuple[Survivors, _State]:
        """Try the present weights on the root, and revise them. If it fails, run the stages that this one replaces."""
        round_ = survivors.round_
        trim = survivors.expected(self.trim)
        before = state.reputation.of(round_.nodes)
        usual = float(np.clip(state.root_norm, *middle_third(survivors.full_lengths))) or state.root_norm
        survivors = replace(survivors, limit=min(survivors.limit, self.most * usual))
        try:
            update, trained = self._tried(self._granted(survivors, before, usual))
            evidence = _evidence(survivors, update)
        except ConfigurationError as error:
            survivors = self._granted(survivors, before._replace(lead=0 * before.lead, curbed=1 + before.curbed), usual)
            survivors, agreement = self._judged_by_each_other(survivors, state.agreement)
            warning = f"{error}. While the root fails, excluded nodes stay out, and the others are judged by each other"
            return _amended(survivors, warnings={warning: warning}), state._replace(agreement=agreement)

        reputation = state.reputation.after(round_.nodes, evidence, round_.layout.dim)
        standing = reputation.of(round_.nodes).tried(before)
        kept = self._granted(survivors.scaled(array_factors(round_, update, trim), self.name), standing, usual)
        kept = _amended(
            kept,
            buffers=bounded_buffers(round_, trained),
            warnings=_warnings(len(round_) - len(kept.round_), len(round_), trim),
            brake=_brake(kept, survivors.by_node(evidence.cosines / reputation.noise)),
            agreement=survivors.by_node(_agreement(survivors, standing.factors)),
        )
        return kept, _State(reputation, min(evidence.root_norm, _GROWTH * state.root_norm or np.inf))

    def _judged_by_each_other(self, survivors: Survivors, agreement: Agreement) -> tuple[Survivors, Agreement]:
        """Run the length screen, and `Opposition` unless it would undo the work of the user's own filters."""
        screened, _ = LengthScreen(self.trim, before_clipping=True)(survivors, {})
        screened = replace(screened, limit=min(screened.limit, survivors.limit))
        if not np.allclose(screened.shares, 1):
            return screened, agreement
        trim = screened.expected(self.trim)  # fewer, if the root has excluded most nodes
        return FilterChain(trim, [Opposition(trim)], history=Agreement)(screened, agreement)

    def _tried(self, survivors: Survivors) -> tuple[Tensor, Mapping[str, Tensor]]:
        """Let the root train from a model on the way of these updates' step; return its update and its model."""
        round_ = survivors.round_
        root = cast("TrustedRoot", self.root)
        step = round_.packed_sum(survivors.weights.tolist())
        buffers = {slot.name: round_.model[slot.name] for slot in round_.layout.uncompressed}
        finish = Finish(round_, round_.model, survivors.expected(self.trim))
        candidate = finish(stepped(round_.model, round_.layout, round_.spans, step, _PROBE * self.step_size), buffers)
        if candidate is None:
            raise ConfigurationError("the model for the root overflows")
        model = wire.shared_tensors(candidate.arrays)
        return trained_update(root, replace(round_, model=model), candidate.arrays)

    @np.errstate(over="ignore")  # a ratio of hostile norms may be infinite, and is then clipped
    def _granted(self, survivors: Survivors, standing: Standing, usual: float) -> Survivors:
        """Give the updates the weights and lengths of this standing, and drop those without weight."""
        updates = survivors.updates
        nodes = survivors.round_.nodes
        norms = survivors.full_lengths
        trusted = np.zeros(len(nodes), np.bool_) if updates.weights is None else updates.weights.trusted
        vouched = _MARGIN * np.sort(norms)[-1 - survivors.expected(self.trim)]
        factors = np.where(trusted, 1.0, standing.factors)
        curbed = standing.curbed >= 0.5
        ordinary = min(_ORDINARY * usual, vouched or usual)
        credit = factors**2  # a node in doubt must not make up for its weight by its norm or its size
        limits = np.where(curbed, np.interp(credit, (0, 1), (min(ordinary, usual), ordinary)), self.most * usual)
        lengths = np.where(trusted, 1.0, shortening(updates.lengths, limits))
        grants = dict(zip(nodes, map(Grant, factors, lengths, curbed), strict=True))
        sizes = self._sizes(survivors, np.where(curbed, 0.0, norms / (usual or 1.0)), credit)
        spared = survivors.spared | standing.spared
        weights = Weights(np.maximum(sizes / sizes.sum(), np.finfo(float).tiny), spared, np.inf)
        lowered = {node: Cause(self.name) for node, grant in grants.items() if grant.factor * grant.length < REPORTED}
        kept = extended(
            survivors,
            updates=replace(updates, sizes=sizes, weights=weights),
            causes=lowered | dict(survivors.causes),
            learnt=Learnt(grants),
        ).without({node for node, grant in grants.items() if not grant.factor}, self.name)
        return replace(kept, budget=survivors.budget)  # the excluded may be honest, and a backdoor among the rest

    def _sizes(self, survivors: Survivors, norms: Matrix, credit: Matrix) -> Matrix:
        """Limit the reported sizes, which a majority can vouch for. ``norms``, as multiples of the usual one, justify more."""
        updates = survivors.updates
        usual = middle_third(updates.sizes)[0]
        claims = [update.weight for update in survivors.round_.updates] if self.reads_sizes else updates.sizes
        ordinary = np.minimum(updates.sizes, np.interp(credit, (0, 1), (1, _ORDINARY)) * usual)
        larger = np.minimum(claims, np.minimum(norms**2, self.most) * usual)  # noisy steps add up like a random walk
        return np.where(updates.believed, updates.sizes, np.maximum(ordinary, larger))

    def norm_bound(self, bound: float, context: RunContext) -> float:
        """Return the largest multiple of the usual norm that the root allows."""
        return self.most

    def next_buffers(self, round_: Round, survivors: Survivors, outcome: Outcome) -> Mapping[str, Tensor] | None:
        """Return the buffers that the root has bounded."""
        return _learnt(survivors).buffers

    def add_to_report(self, round_: Round, survivors: Survivors, outcome: Outcome, evidence: symptoms.Evidence) -> Outcome:
        """Report the learnt sizes."""
        learnt = _learnt(survivors)
        evidence.agreement = learnt.agreement
        sizes = dict.fromkeys(outcome.norms, 0.0) | survivors.by_node(learnt.sizes(extended(survivors)))
        return replace(outcome, sizes=sizes, threshold=None)

    def round_notices(self, survivors: Survivors) -> Iterable[Notice]:
        """Warn if the root has failed, or excludes more nodes than expected."""
        return [Notice(topic, text) for topic, text in _learnt(survivors).warnings.items()]

    def save(self, state: _State) -> RecordDict:
        """Serialise the nodes' standing for a checkpoint, which stores each node id as eight bytes."""
        known = state.reputation.nodes
        records = super().save(
            {
                "nodes": ids_to_bytes(known),
                "standing": np.array([*known.values()]).reshape(-1, len(Standing._fields)),
                "scalars": np.array([state.reputation.noise, state.reputation.rounds, state.root_norm], float),
            }
        )
        records[_FALLBACK] = state.agreement.record()
        return records

    def load(self, records: RecordDict) -> _State:
        """Load and validate the state from a checkpoint; return the initial state if there is none."""
        state = super().load(records)
        if not state:
            return _State(Reputation(), 0.0)
        fields = len(Standing._fields)
        count = np.size(state.get("standing", ())) // fields
        self.finite(state, signed=("standing",), nodes=(count, 8), standing=(count, fields), scalars=(3,))
        nodes = ids_from_bytes(state["nodes"])
        noise, rounds, root_norm = state["scalars"].tolist()
        agreement = Agreement.restored(RecordDict({RECORD: records[_FALLBACK]} if _FALLBACK in records else {}))
        return _State(
            Reputation(dict(zip(nodes, state["standing"].tolist(), strict=True)), noise, int(rounds)), root_norm, agreement
        )


def _amended(survivors: Survivors, **fields: Any) -> Survivors:
    return extended(survivors, learnt=replace(_learnt(survivors), **fields))


def _learnt(survivors: Survivors) -> Learnt:
    return cast("Learnt", extended(survivors).learnt)


def _evidence(survivors: Survivors, update: Tensor) -> Evidence:
    """Compare the packed updates with the root's ``update``, which is scaled to unit length in place."""
    updates = survivors.updates
    norms = survivors.full_lengths
    norm = vector_norm(update, 2)
    require(0 < norm <= LONGEST, "norm of the root's update", norm, "above 0 and finite")
    update.div_(norm)
    products = sum(rough_dots(s.compressor, payloads, update[s.start : s.stop]) for s, payloads in survivors.round_.by_span())
    cosines = np.clip(products / np.where(updates.norms > 0, updates.norms, 1), -1, 1)
    return Evidence(cosines, norms, _alignment(survivors), updates.lengths / np.where(norms > 0, norms, 1), norm)


def _alignment(survivors: Survivors) -> Matrix:
    """Return each update's cosine with the sum of the others' directions, or 0 if that is negative; shape (m,)."""
    products = cast("Vectors", survivors.filtered.vectors).cross_cosines()
    moving = survivors.updates.norms > 0
    squares = products.sum() + moving.sum() - 2 * products - moving
    return np.asarray(np.clip(products / np.sqrt(np.maximum(squares, 1e-12)), 0, 1))


def _agreement(survivors: Survivors, factors: Matrix) -> Matrix:
    """Return each update's mean cosine with the others, weighted by their ``factors``; shape (m,)."""
    return np.asarray(
        cast("Vectors", survivors.filtered.vectors).cross_cosines(factors) / np.maximum(factors.sum() - factors, 1)
    )


def _brake(survivors: Survivors, evidence: Mapping[int, float]) -> float:
    """Return a factor that shortens the step if the updates, even with their new weights, point against the root.

    ``evidence`` are their cosines in standard deviations. Doubt takes some rounds to grow, and one bad step can ruin a model.
    """
    pulls = survivors.weights * survivors.updates.norms
    mean = pulls @ [evidence[node] for node in survivors.round_.nodes] / (pulls.sum() or 1.0)
    return float(np.interp(-mean, _BRAKING, (1.0, _SHORTEST)))


def _warnings(excluded: int, nodes: int, trim: int) -> dict[str, str]:
    if excluded <= trim:
        return {}
    return {
        "excluded": f"the root's examples now exclude {excluded} of {nodes} nodes, but trim expects {trim}. More nodes "
        "attack, or the examples are too few or too one-sided (docs/guide/defence.md#root)"
    }
