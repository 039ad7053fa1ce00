"""`RootWitness`, the stage in which the server's clean examples testify about the nodes, and the nodes about them."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar, NamedTuple, cast

import numpy as np
from torch import Tensor

from flwr_robustcomp.compressors.coding.masks import Mask
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.defence.budget import LONGEST
from flwr_robustcomp.defence.length_screen import without_overflows
from flwr_robustcomp.defence.measurements import LOG, Measurements, Symptom
from flwr_robustcomp.defence.root.judge import Judge
from flwr_robustcomp.defence.root.testimony import (
    FAVOURED,
    MIDWAY,
    Model,
    Records,
    Testimony,
    Trust,
    alignments,
    array_factors,
    bounded_buffers,
    chance_cosine,
    cosines_with,
    middle_third,
    moved_statistics,
    renewal_rates,
    upper_tercile,
)
from flwr_robustcomp.defence.round import Outcome, Round
from flwr_robustcomp.defence.sizes import counted_sizes
from flwr_robustcomp.defence.stage import (
    Arrays,
    Stage,
    StepCorrection,
    SteppedModel,
    ids_from_bytes,
    ids_to_bytes,
    tuned,
)
from flwr_robustcomp.defence.summation import clipped_sum
from flwr_robustcomp.defence.sums import stepped
from flwr_robustcomp.defence.survivors import OutsideScores, Root, RunContext, Survivors
from flwr_robustcomp.errors import ConfigurationError, printable, require
from flwr_robustcomp.filters import Matrix
from flwr_robustcomp.filters.base import shortening
from flwr_robustcomp.filters.similarity import EarlyMean
from flwr_robustcomp.filters.vectors import Weights
from flwr_robustcomp.ops.norms import vector_norm

_ID_BYTES = 8
"""The length of a node id in a checkpoint."""


@dataclass(frozen=True)
class RootVerdict:
    """The note of what `RootWitness` has found in a round, for its report and its correction of the step."""

    failure: str | None = None  # why the root's function has failed
    opposed: bool = False  # whether even the best third of the nodes point against it
    cosines: Mapping[int, float] = field(default_factory=dict)  # by node id, with the root's update
    buffers: Mapping[str, Tensor] | None = None  # the next values of the uncompressed arrays
    statistics: Mapping[str, Tensor] = field(default_factory=dict)  # the running statistics after the root's training


class _State(NamedTuple):
    trust: Trust = Trust()
    server_rate: float = 0.0  # the norm of the last step over that of its aggregate; 0 before the first
    renewal: Matrix = np.zeros(0)  # the `renewal_rates` of the statistics, once they are known


@dataclass(frozen=True)
class RootWitness(Stage):
    """Weight the nodes by the server's clean examples (a `TrustedRoot`), before the stages that need an honest majority.

    From the updates alone, an attacking majority looks like the truth, and a site with rare data like an attacker. The root
    tells them apart, because it shows which direction helps. Its update never enters the step. The *best third* are the nodes
    whose updates x have the highest cosines with it. A round has six steps:

    1. The root trains from the model w, which gives its update x_0, and each node the cosine a = cos(x, x_0). The *usual norm*
       u is ||x_0||, clipped to the middle third of the nodes' norms. If the training fails, only earlier exclusions apply.
    2. The nodes check the root. If the best third's a is negative on average over the run, the stage changes no
       update, and forgets its records of the nodes.
    3. The root bounds single arrays. An array that it and a third of the nodes leave frozen stays so. Unless the model is
       small, no update may concentrate on one array. A buffer takes the root's value, clipped to the nodes' middle third.
    4. The root checks the step. With g the mean under last round's weights and the chain's limits, it trains again from the
       *candidate* w - probe r g. Here r is the server's learning rate as the last round showed it, and at most 1 or the
       ``step_size``. The cosine b with that update shows what x breaks.
    5. The `Judge` compares each node's c = (a + b) / 2 with the median's, or after a sign that most nodes attack, with the best
       third's. A shortfall adds to the node's *doubt*, and a lasting lead earns it *favour*. Then

           weight = max(0, 1 - doubt),    and    ||x|| <= u ordinary^(weight^2).

       The least doubted third keep the weight 1. An update *helps* if a > 0 and b is above both 0 and half of the upper
       tercile. With the weight 1, its limit is then u most. Reported sizes have the same limits, with the lower tercile as u.
    6. The later stages spare up to t favoured nodes, and `Reputation` all of them. It also hears of a c far below the others',
       which can reveal a backdoor among IID nodes. A large site that helps counts with its long update and its size. If most
       updates overshoot (a > 0 > b), the worst are shortened.

    Once the strategy has taken its step, the root measures running statistics such as BatchNorm's on the new model, and moves
    them along with the weights.

    Parameters
    ----------
    ordinary, most : float
        The multiples of the usual norm and size up to which an update counts: any update, and one that helps.
    probe : float
        The share of the step at which the candidate lies. At its end, even the best step has stopped helping.
    judge : Judge
        The rule for doubt and favour.

    Examples
    --------
    Two nodes and the root move the weights up, and three nodes move them down.

    >>> import numpy as np
    >>> from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
    >>> from flwr.clientapp import ClientApp
    >>> from flwr.serverapp.strategy import FedAvg
    >>> from flwr_robustcomp import configured_mod, configured_strategy
    >>> from flwr_robustcomp.simulations import InProcessGrid
    >>> from flwr_robustcomp.stages import RootWitness
    >>> def moved(arrays, by):
    ...     return ArrayRecord({"w": Array(arrays["w"].numpy() + by)})
    >>> app = ClientApp(mods=[configured_mod])
    >>> @app.train()
    ... def train(message, context):
    ...     arrays = moved(message.content["arrays"], 1 if context.node_config["partition-id"] < 2 else -1)
    ...     return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)
    >>> options = {"root": lambda _, arrays: moved(arrays, 1), "stages": {"root-witness": RootWitness(most=10)}}
    >>> strategy = configured_strategy(FedAvg(fraction_evaluate=0.0), {}, **options)
    >>> with InProcessGrid(app, 5) as grid:
    ...     result = strategy.start(grid, ArrayRecord({"w": Array(np.zeros(100))}), num_rounds=1)
    >>> sorted(strategy.reports[-1].weights.values())
    [0.0, 0.0, 0.0, 0.5, 0.5]
    """

    ordinary: float = tuned(3.0, least=1)
    most: float = tuned(15.0, least=1)
    probe: float = tuned(0.75, least=0, most=1)
    judge: Judge = field(default_factory=Judge, repr=False)
    root: Root | None = field(default=None, repr=False)  # `for_chain` sets this
    limits: tuple[Stage, ...] = field(default=(), repr=False)  # and these: the later stages that limit the candidate

    name: ClassVar[str] = "root-witness"
    uses_root: ClassVar[bool] = True
    runs_first: ClassVar[bool] = True  # a majority that the root excludes must not set the length screen

    def __post_init__(self) -> None:
        super().__post_init__()
        require(isinstance(self.judge, Judge), f"judge of {self.name!r}", self.judge, "a Judge")

    @property
    def _root(self) -> Root:
        return cast("Root", self.root)

    def for_chain(self, chain: Sequence[Stage], context: RunContext) -> Stage:
        """Return the stage with the run's root, and with the chain's limits for its candidate."""
        limits = tuple(stage for stage in chain if stage.is_limit)
        return replaced(self, root=context.root, limits=limits)

    @np.errstate(over="ignore")  # a ratio of hostile norms may be infinite, and is then clipped
    def __call__(self, survivors: Survivors, state: _State) -> tuple[Survivors, _State]:
        """Hear the root, and weight and limit the updates. The numbers are those of the class's steps."""
        survivors = without_overflows(survivors)
        round_ = survivors.round_
        if not survivors.updates.norms.any():
            return survivors, state
        before = state.trust.of(round_.nodes)

        # 1. The root trains from the model.
        try:
            direction, trained = self._root.update_from(round_, round_.model)
            direction, root_norm = _normalised(direction)
        except ConfigurationError as error:
            only_exclusions = before._replace(doubt=np.floor(before.doubt))
            return self._apply_weights(survivors, only_exclusions).with_note(RootVerdict(failure=str(error))), state
        at_model = cosines_with(survivors, direction)
        norms = survivors.full_lengths
        usual_norm = float(np.clip(root_norm, *middle_third(norms[norms > 0])))

        # 2. The nodes check the root.
        trust = state.trust.with_agreement(at_model)
        if trust.agreement.value < -chance_cosine(round_):
            without_records = replace(trust, nodes={})
            return survivors.with_note(RootVerdict(opposed=True)), state._replace(trust=without_records)

        # 3. The root bounds single arrays.
        factors = array_factors(round_, direction, survivors.expected(self.trim))
        survivors = survivors.scaled(factors, self.name)
        buffers = bounded_buffers(round_, trained)
        statistics = _changed_buffers(round_.model, trained, buffers)
        verdict = RootVerdict(cosines=survivors.by_node(at_model), buffers=buffers, statistics=statistics)
        del direction, trained  # each is as large as the model

        # 4. The root checks the step.
        planned = self._limit_and_weight(survivors, before, usual_norm, helping=at_model > 0)
        at_candidate = self._at_candidate(survivors, planned, state.server_rate)
        if at_candidate is None:
            at_candidate = at_model
            helping = np.zeros(len(round_), np.bool_)
        else:
            least_help = max(0.0, MIDWAY * upper_tercile(at_candidate))
            helping = (at_model > 0) & (at_candidate > least_help)

        # 5. The judge. The root has not tried a step with what a node gains in this round, so only its losses count at once.
        testimony = self._testimony(survivors, at_model, at_candidate, usual_norm)
        trust = self.judge(trust, round_.nodes, testimony)
        doubt = np.maximum(before.doubt, trust.of(round_.nodes).doubt)
        kept = self._limit_and_weight(survivors, before._replace(doubt=doubt), usual_norm, helping)

        # 6. Overshooting updates are shortened, and the later stages get their hints.
        noise = self.judge.most_noise
        damping = _unless_trusted(survivors, testimony.damping(noise, sharp=self.judge.strongest * noise))
        kept = kept.shortened(np.array([damping[node] for node in kept.round_.nodes]), self.name)
        favoured = [node for node, favour in survivors.by_node(before.favour).items() if favour == FAVOURED]
        scores = OutsideScores(survivors.by_node(testimony.scores(before.cosine)), cleared=favoured)
        return kept.with_note(verdict).with_note(scores), state._replace(trust=trust)

    def _testimony(self, survivors: Survivors, at_model: Matrix, at_candidate: Matrix, usual_norm: float) -> Testimony:
        norms = survivors.full_lengths
        effort = self._effort(norms, usual_norm)
        return Testimony(
            effort * at_model,
            effort * at_candidate,
            alignment=alignments(survivors),
            long=norms > self.ordinary * np.median(norms),
            fresh=np.divide(survivors.updates.lengths, norms, out=np.ones_like(norms), where=norms > 0),
            chance=chance_cosine(survivors.round_),
        )

    def _effort(self, norms: Matrix, usual_norm: float) -> Matrix:
        """Return factors on the cosines, or a majority could stall the run with very short updates that point the right way."""
        return np.asarray(np.minimum(1, self.ordinary * norms / usual_norm))

    def _at_candidate(self, survivors: Survivors, planned: Survivors, server_rate: float) -> Matrix | None:
        """Return the cosines on the way of the ``planned`` step; None if its length is unknown, or the root fails there."""
        round_ = survivors.round_
        context = survivors.context
        if not server_rate:
            if not context.plain_steps:
                return None
            server_rate = context.step_size
        # Momentum and Adam make a step longer only in flat directions. Along the mean, such a length would overshoot.
        rate = min(server_rate, max(1.0, context.step_size))
        for limit in self.limits:
            planned, _ = limit(planned, limit.load({}))
        arrays = stepped(round_.model, round_.layout, round_.spans, clipped_sum(planned).total, self.probe * rate)
        del planned
        try:
            at_candidate = self._root.update_after(round_, arrays, survivors.expected(self.trim))
            if at_candidate is None:
                return None
            direction, _ = _normalised(at_candidate[0])
            return cosines_with(survivors, direction)
        except ConfigurationError as error:
            LOG.warning("\t> round %d: the planned step goes unchecked: %s", round_.number, error)
            return None

    def _limit_and_weight(self, survivors: Survivors, records: Records, usual_norm: float, helping: Mask) -> Survivors:
        """Limit the norms and sizes, which a majority could vouch for, lift later limits for a few nodes, and weight all."""
        updates = survivors.updates
        has_full_weight = records.weights == 1
        multiples = np.where(has_full_weight & helping, self.most, self.ordinary ** np.square(records.weights))
        factors = shortening(updates.lengths, multiples * usual_norm)
        survivors = survivors.shortened(factors, self.name)
        usual_size, _ = middle_third(updates.sizes)
        sizes = np.where(updates.believed, updates.sizes, np.minimum(updates.sizes, multiples * usual_size))

        typical_norm = max(usual_norm, np.median(survivors.full_lengths[has_full_weight]))
        norm_ratios = factors * updates.lengths / typical_norm
        large = self._large_sites(records, helping, norm_ratios)
        newly_believed = large & ~updates.believed & survivors.context.caps_sizes
        explained_sizes = np.minimum(norm_ratios**2, self.most) * usual_size  # noisy steps add up like a random walk
        sizes = np.where(newly_believed, np.minimum(survivors.claimed_sizes, explained_sizes), sizes)
        spared = records.spared(survivors.expected(self.trim))

        if updates.weights is not None or (spared | large).any():
            weights = updates.weights or Weights(sizes, spared, np.inf)
            shares = np.maximum(sizes / sizes.sum(), np.finfo(float).tiny)
            updates = replace(
                updates,
                scales=updates.scales * np.where(large, norm_ratios, 1),  # so later limits take their norms for typical
                sizes=sizes,
                believed=updates.believed | newly_believed,
                weights=Weights(shares, weights.trusted | spared, weights.budget),
            )
        return self._apply_weights(replace(survivors, updates=updates), records)

    def _large_sites(self, records: Records, helping: Mask, norm_ratios: Matrix) -> Mask:
        """Mark the undoubted nodes whose updates are unusually long, and help more than most.

        No other node vouches for a site that holds most of the data, so it would train at the pace of the small ones.
        """
        return np.asarray((records.weights == 1) & helping & (records.advantage > 0) & (norm_ratios > self.ordinary))

    def _apply_weights(self, survivors: Survivors, records: Records) -> Survivors:
        """Apply the nodes' weights. The excluded ones are removed, so that they are no witnesses and set no limit."""
        factors = _unless_trusted(survivors, records.weights)
        excluded = [node for node, factor in factors.items() if not factor]
        kept = survivors.weighted(factors, self.name).without(excluded, self.name)
        return replace(kept, budget=survivors.budget.charged(self._counted_as_attackers(survivors, len(excluded))))

    def _counted_as_attackers(self, survivors: Survivors, excluded: int) -> int:
        """Return how many of the ``excluded`` nodes count against the trim.

        They may be honest, and a backdoor among the rest. So later stages expect as many attackers as they can outvote.
        """
        outvoted = (len(survivors.round_) - excluded - 1) // 2
        surplus = survivors.budget.left(self.trim) - outvoted
        return int(np.clip(surplus, 0, excluded))

    def norm_bound(self, bound: float, context: RunContext) -> float:
        """Return the largest multiple of the usual norm that the root allows."""
        return max(self.most, self.ordinary)

    def next_buffers(self, round_: Round, survivors: Survivors, outcome: Outcome) -> Mapping[str, Tensor] | None:
        """Return the root's buffers within the nodes' middle third, if the root was heard."""
        return (survivors.note(RootVerdict) or RootVerdict()).buffers

    def add_to_report(self, round_: Round, survivors: Survivors, outcome: Outcome, measurements: Measurements) -> Outcome:
        """Report the nodes' weights and any fault of the root."""
        verdict = survivors.note(RootVerdict)
        if verdict is None:
            return outcome
        measurements.heard_root = True
        if measurements.agreement:  # the excluded nodes are judged by their cosines with the root
            measurements.agreement = {**verdict.cosines, **measurements.agreement}
        if verdict.failure is not None:
            measurements.root_symptom = Symptom("root fails", detail=printable(verdict.failure, 400))
        elif verdict.opposed:
            measurements.root_symptom = Symptom("root opposed")
        sizes = counted_sizes(survivors)
        credited = dict.fromkeys(sizes, 0.0) | survivors.by_node(survivors.credited_sizes)
        return replace(outcome, sizes=sizes, credited_sizes=credited, threshold=None)

    def step_correction(self, survivors: Survivors) -> StepCorrection | None:
        """Return `after_step` for this round, unless no node has moved."""
        verdict = survivors.note(RootVerdict)
        if verdict is None:
            return None
        aggregate_norm = vector_norm(clipped_sum(survivors).total, 2)
        return functools.partial(self.after_step, survivors.round_, verdict, aggregate_norm)

    def after_step(
        self, round_: Round, verdict: RootVerdict, aggregate_norm: float, model: SteppedModel, state: _State
    ) -> tuple[Model, _State]:
        """Note how far the strategy has followed the aggregate, and return the statistics, moved along with the weights."""
        if model.step and aggregate_norm and math.isfinite(model.step / aggregate_norm):
            state = state._replace(server_rate=model.step / aggregate_norm)
        if not model.step or not verdict.statistics:
            return {}, state

        def train(given: Model) -> Model:
            return self._root.update_from(round_, given)[1]

        names = [*verdict.statistics]
        new = model.arrays
        try:
            if len(state.renewal) != len(names):
                state = state._replace(renewal=np.zeros(len(names)))  # so that a probe that fails is not repeated
                state = state._replace(renewal=renewal_rates(train, round_.model, verdict.statistics, names))
            trained = train(new) if state.renewal.any() else {}
        except ConfigurationError as error:
            LOG.warning("\t> round %d: the running statistics go uncorrected: %s", round_.number, error)
            return {}, state
        moved = {
            name: moved_statistics(rate, (round_.model[name], verdict.statistics[name]), (new[name], trained[name]))
            for name, rate in zip(names, state.renewal.tolist(), strict=True)
            if rate
        }
        return moved, state

    def save(self, state: _State) -> Arrays:
        """Serialise the nodes' records and the measurements of the root for a checkpoint."""
        trust = state.trust
        return {
            "nodes": ids_to_bytes(trust.nodes),
            "records": np.reshape([*trust.nodes.values()], (-1, len(Records._fields))),
            "agreement": [trust.agreement.value],
            "scalars": [*trust.agreement[1:], trust.noise, trust.alert, state.server_rate],
            "renewal": state.renewal,
        }

    def load(self, records: Arrays) -> _State:
        """Load and validate the state from a checkpoint; return the initial state if there is none."""
        state = super().load(records)
        if not state:
            return _State()
        count = np.size(state.get("nodes")) // _ID_BYTES
        shapes = {
            "nodes": (count, _ID_BYTES),
            "records": (count, len(Records._fields)),
            "agreement": (1,),
            "scalars": (5,),
            "renewal": (np.size(state.get("renewal")),),
        }
        self.finite(state, signed=["records", "agreement"], **shapes)
        nodes = dict(zip(ids_from_bytes(state["nodes"]), state["records"].tolist(), strict=True))
        weight, rounds, noise, alert, server_rate = state["scalars"].tolist()
        agreement = EarlyMean(float(state["agreement"][0]), weight, rounds)
        return _State(Trust(nodes, agreement, noise, alert), server_rate, state["renewal"])


def _normalised(update: Tensor) -> tuple[Tensor, float]:
    """Scale the root's update to unit length, in place; return it with its former norm."""
    norm = vector_norm(update, 2)
    if not norm:
        raise ConfigurationError("the root returned the model unchanged")
    require(norm <= LONGEST, "norm of the root's update", norm, "finite")
    return update.div_(norm), norm


def _unless_trusted(survivors: Survivors, factors: Matrix) -> dict[int, float]:
    """Return the factors by node, with 1 for a trusted one."""
    weights = survivors.updates.weights
    if weights is None:
        return survivors.by_node(factors)
    return survivors.by_node(np.where(weights.trusted, 1.0, factors))


def _changed_buffers(model: Model, trained: Model, buffers: Model) -> dict[str, Tensor]:
    """Return the root's values of the floating buffers that both it and the nodes change, in the model's order."""
    names = [name for name in model if name in buffers and model[name].is_floating_point()]
    of_root = {name: trained[name].to(model[name].dtype, copy=True) for name in names}  # the root may reuse its tensors
    unchanged = {name for name in names if model[name].equal(of_root[name]) or model[name].equal(buffers[name])}
    return {name: of_root[name] for name in names if name not in unchanged}
