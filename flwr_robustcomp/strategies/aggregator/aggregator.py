"""`Aggregator`: the default defence as a function of dense updates or models, for training loops outside Flower."""

from __future__ import annotations

import dataclasses
import pkgutil
from collections import ChainMap
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Self

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from flwr_robustcomp._internal.blas import one_blas_thread
from flwr_robustcomp.compressors import Identity
from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.construction import copied
from flwr_robustcomp.defence.choice import StageChoice
from flwr_robustcomp.defence.default import Chain, StageChanges, default_defence
from flwr_robustcomp.defence.filter_chain import check_filters, checked_seed
from flwr_robustcomp.defence.measurements import log_new
from flwr_robustcomp.defence.round import Conditions, Outcome, Round, SkippedRound
from flwr_robustcomp.defence.stage import Correction, Stage, States, SteppedModel
from flwr_robustcomp.defence.stages import STAGES
from flwr_robustcomp.defence.stages.catch_up import CatchUp
from flwr_robustcomp.defence.sums import as_dense, new_buffers
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.defence.verdicts import Reason, Rejection
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.filters import FILTERS, Filter
from flwr_robustcomp.filters.base import check_trim, trim_of
from flwr_robustcomp.migrations.aggregator import upgraded_pickle_state, upgraded_state_dict
from flwr_robustcomp.strategies.aggregator.inputs import (
    WATCHED_ROUNDS,
    Form,
    Inputs,
    UpdateReader,
    are_near,
    checked_nodes,
    checked_shapes,
    common_form,
    listed,
    look_like_models,
    one_for_each,
    plain,
    read_inputs,
    sample_of,
    within_both_bounds,
)
from flwr_robustcomp.strategies.defence_records import load_defence, save_defence
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.root import checked_root
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.plain import from_plain, to_plain

_CLASSES = ChainMap[str, Any](FILTERS, STAGES)


def describe(part: Any) -> Any:
    """Return the name and parameters of a built-in filter or stage. Anything else, such as the user's own, stays as it is."""
    if not isinstance(part, Filter | Stage) or _CLASSES.get(part.name) is not type(part):
        return part
    parameters = {field.name: describe(getattr(part, field.name)) for field in dataclasses.fields(part)}
    return {"name": part.name, "parameters": parameters}


def rebuild(described: Any) -> Any:
    """Return the part that `describe` was given."""
    if not isinstance(described, Mapping):
        return described
    name = described["name"]
    require(name in _CLASSES, "a name in the state dict", name, "that of a filter or a stage")
    return _CLASSES[name](**{key: rebuild(value) for key, value in described["parameters"].items()})


Vector = Tensor | npt.NDArray[Any]
Arrays = Vector | Sequence[Vector] | Mapping[str, Vector]
"""A model or an update: a flat vector, a list of arrays or a state dict."""

_DENSE = Packing.of(Identity(), None, None)

_VERSION = 2
"""The version of the state dict. `migrations` converts earlier ones."""

_WHOLE_MODELS = (
    "The vectors look like whole models, so they are defended as changes to the last result. "
    "To defend every round, pass the model that the nodes started from: aggregate(models, model=model)"
)


class Aggregator:
    """The default defence without a Flower run: it takes a round's updates or models, and returns their robust mean.

    It runs the stages of `RobustCompressed`, which remember earlier rounds. So make one for each run, and call it once a round.
    With whole models, also pass the ``model`` that they were trained from. To resume a run, keep its `state_dict`, or
    pickle it. With a filter or stage of your own, ``torch.load`` then needs ``weights_only=False``.

    Without ``model``, it must recognise whole models in rounds 2 to 10, cannot admit a new site to a trained model, and takes
    no trigger out of the model.

    Parameters
    ----------
    trim : int or float
        Byzantine nodes to expect: a count, or a fraction in [0, 0.5) of a round's vectors.
    shapes : iterable of sequences of int, optional
        The shapes of the model's arrays, in their order within a flat vector. Without them, a vector is one array, and
        attackers can spend their whole length on one layer. State dicts and lists of arrays have their own.
    momentum : bool
        Whether the stage "catch-up" adds momentum among unequal nodes, as on a server under FedAvg. Vectors do not show whether
        that is safe: the clients and your optimiser must have no momentum across rounds, and the model no BatchNorm
        whose statistics are left out.
    strict : bool
        Whether to drop the nodes whose inputs the others lack, and keep the strict limits in every run, against backdoors.
        That can drop an honest site with a feature shift. With flat vectors, it needs ``shapes`` to see the inputs.
    filters, stages : optional
        Another chain than the default, and changes to single stages of the chain, as in `RobustCompressed`. A chain of your own
        takes the place of ``momentum`` and ``strict``.
    seed : int, optional
        Seeds the samples of nodes and coordinates. Secret by default.

    Attributes
    ----------
    weights : dict
        Each node's coefficient in the last mean, before arrays and coordinates were clipped; 0 if it was dropped or abstained.

    Examples
    --------
    >>> import numpy as np
    >>> from flwr_robustcomp import Aggregator
    >>> aggregate = Aggregator(trim=1)
    >>> aggregate(np.array([[1.0, 2.0], [1.0, 2.0], [-100.0, 50.0]]))
    array([1., 2.])
    >>> aggregate.weights
    {0: 0.5, 1: 0.5, 2: 0.0}
    >>> models = [{"w": np.array([4.0])}, {"w": np.array([4.0])}, {"w": np.array([90.0])}]
    >>> Aggregator(trim=1)(models, model={"w": np.array([5.0])})
    {'w': array([4.])}
    """

    def __init__(
        self,
        trim: int | float = 0.2,
        *,
        shapes: Iterable[Sequence[int]] | None = None,
        momentum: bool = False,
        strict: bool = False,
        filters: Chain | None = None,
        stages: StageChanges | None = None,
        seed: int | None = None,
    ) -> None:
        require(isinstance(strict, bool | np.bool_), "strict", strict, "True or False")
        require(isinstance(momentum, bool | np.bool_), "momentum", momentum, "True or False")
        if filters is None:
            filters = [stage for stage in default_defence(strict=strict) if momentum or not isinstance(stage, CatchUp)]
        else:
            require(not momentum, "momentum", momentum, 'left out beside filters, which can list "catch-up"')
            require(not strict, "strict", strict, "left out beside filters, which can list the strict stages")
        self.weights: dict[Hashable, float] = {}
        check_trim(plain(trim))
        self._logged: set[str] = set()  # the topics of the notices so far
        self._choice = StageChoice.of(filters, stages, plain(trim))
        self._defence = self._choice.defence(plain(trim), checked_seed(plain(seed)))
        checked_root(None, self._choice.filters, self._choice.root_stage)
        check_filters(self._choice.filters, ["signs"])
        self._states: States = {}
        self._shapes = None if shapes is None else checked_shapes(shapes)
        self._rounds = 0
        self._warning: str | None = None  # why the last round had a weaker defence, or no step
        self._ids: dict[Hashable, int] = {}  # the stages know a node by an integer
        self._model: Tensor | None = None  # (d,): where the steps have led from zero; None if the calls pass a model
        self._form: Form | None = None  # of the first round's inputs
        self._rejected: Mapping[Hashable, str] = {}  # why, by node, in the last round
        self._last_result: Mapping[str, Tensor] | None = None  # without ``model``, while the inputs may be whole models
        self._has_seen_models = False
        self._model_states: States = {}  # for the rounds that take the last result for the model

    def __call__(
        self,
        vectors: Iterable[Arrays],
        *,
        model: Arrays | None = None,
        sizes: Iterable[float] | None = None,
        nodes: Iterable[Hashable] | None = None,
    ) -> Any:
        """Aggregate a round.

        Parameters
        ----------
        vectors : m flat vectors, lists of arrays or state dicts, of NumPy or torch; or one array of shape (m, d)
            The nodes' updates or gradients, or their whole models if ``model`` is given. One that is malformed or not finite is
            dropped. If too few are left, the step is zero. The log says why.
        model : flat vector, list of arrays or state dict, optional
            The model that the nodes have trained in this round. Pass it in every call of a run, or in none.
        sizes : m numbers from 0, optional
            The numbers of examples that the nodes report. With 0, a node abstains. An invalid size drops its node.
        nodes : m distinct ids, optional
            By default the vectors' positions. Pass ids if nodes are sampled or change their order.

        Returns
        -------
        flat vector, list of arrays or state dict
            The next model, with the types, dtypes and devices of ``model``. Without one, the step, with those of most vectors.
            Buffers, such as BatchNorm's statistics and counters, are aggregated as in `RobustCompressed`.

        Raises
        ------
        ConfigurationError
            If half of the vectors or sizes are malformed, for a wrong model or id, or for too few vectors for ``trim``. The
            call then changes nothing.
        """
        before = copied(self)
        result = self._advance(vectors, model, sizes, nodes)
        for node, why in self._rejected.items():
            if node not in before._rejected:
                LOG.warning("Node %r is rejected from round %d on: %s", node, self._rounds, why)
        if self._warning not in (None, before._warning):
            LOG.warning("Defence from round %d on: %s", self._rounds, self._warning)
        if self._has_seen_models and not before._has_seen_models:
            LOG.warning(_WHOLE_MODELS)
        return result

    def preview(
        self,
        vectors: Iterable[Arrays],
        *,
        model: Arrays | None = None,
        sizes: Iterable[float] | None = None,
        nodes: Iterable[Hashable] | None = None,
    ) -> Any:
        """Return what a call would return, and remember nothing. An adaptive attack tries its vectors with this."""
        return copied(self)._advance(vectors, model, sizes, nodes)

    def state_dict(self) -> dict[str, Any]:
        """Return the settings, the secret seed and all that the stages have learnt, for `load_state_dict`.

        It holds only built-in values and tensors, besides the nodes' ids and any filter or stage of your own. Such a stage
        stores its state by `Stage.save`.
        """
        defence = self._defence
        choice = self._choice
        return {
            "version": _VERSION,
            "trim": defence.trim,
            "seed": defence.seed,
            "shapes": self._shapes,
            "filters": [describe(filter_) for filter_ in choice.filters],
            "stages": [describe(stage) for stage in choice.stages],
            "clips_norms": choice.clips_norms,
            "weighting": choice.weighting,
            "length_screen": choice.length_screen,
            "logged": sorted(self._logged),
            "rounds": self._rounds,
            "ids": dict(self._ids),
            "weights": {node: float(weight) for node, weight in self.weights.items()},
            "rejected": dict(self._rejected),
            "warning": self._warning,
            "form": None if self._form is None else self._form.to_dict(),
            "model": self._model,
            "last_result": self._last_result,
            "has_seen_models": self._has_seen_models,
            "states": to_plain(save_defence(defence, self._states)),
            "model_states": to_plain(save_defence(defence, self._model_states)),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Go on from a `state_dict`. As in a torch optimiser, its settings replace this object's; the log names any change.

        Raises
        ------
        ConfigurationError
            If ``state`` is no such dict, or comes from a later release. The call then changes nothing.
        """
        before = copied(self)
        self._restore(state)
        settings = {
            "trim": (before._defence.trim, self._defence.trim),
            "filters": (before._choice.filters, self._choice.filters),
            "stages": (before._choice.stages, self._choice.stages),
        }
        changed = [name for name, (given, stored) in settings.items() if repr(given) != repr(stored)]
        if changed:
            LOG.warning("The Aggregator takes its %s from the state dict, in place of those given", " and ".join(changed))

    def _restore(self, state: Mapping[str, Any]) -> None:
        require(isinstance(state, Mapping), "state", type(state).__name__, "the result of Aggregator.state_dict")
        version = state.get("version")
        allowed = f"at most {_VERSION}; a higher one needs a later release"
        require(version in (1, _VERSION), "the state dict's version", version, allowed)
        if version == 1 and state.keys() >= {"filters", "stages", "trim", "unchanged_stages"}:
            state = upgraded_state_dict(state)
        missing = sorted(Aggregator().state_dict().keys() - state.keys())
        require(not missing, "the keys that the state dict lacks", missing, "none")

        choice = StageChoice(
            tuple(map(rebuild, state["filters"])),
            tuple(map(rebuild, state["stages"])),
            state["weighting"],
            state["length_screen"],
            defaults=frozenset({"weighting", "length_screen"}),
            is_strict=False,  # only a server asks
            clips_norms=state["clips_norms"],
        )
        defence = choice.defence(state["trim"], state["seed"])
        states = load_defence(defence, from_plain(state["states"]))
        model_states = load_defence(defence, from_plain(state["model_states"]))
        form = None if state["form"] is None else Form.from_dict(state["form"])

        self._logged = set(state["logged"])
        self._choice = choice
        self._defence = defence
        self._states = states
        self._model_states = model_states
        self._form = form
        self._shapes = state["shapes"]
        self._rounds = state["rounds"]
        self._ids = dict(state["ids"])
        self.weights = dict(state["weights"])
        self._rejected = dict(state["rejected"])
        self._warning = state["warning"]
        self._model = state["model"]
        self._last_result = state["last_result"]
        self._has_seen_models = state["has_seen_models"]

    def __getstate__(self) -> dict[str, Any]:
        """Return the state dict, with the ``attributes`` that a subclass or the user has added."""
        ours = vars(Aggregator())
        attributes = {name: value for name, value in vars(self).items() if name not in ours}
        return {**Aggregator.state_dict(self), "attributes": attributes}

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        state = upgraded_pickle_state(state)
        self._restore(state)
        vars(self).update(state["attributes"])

    def __reduce_ex__(self, protocol: Any) -> Any:
        if type(self) is Aggregator:
            return _PublicClass(), (), self.__getstate__()
        return super().__reduce_ex__(protocol)

    def __copy__(self) -> Self:
        """Share the attributes. Every call makes such a copy, for which a state dict would be too slow."""
        copy = object.__new__(type(self))
        vars(copy).update(vars(self))
        return copy

    def _advance(
        self, vectors: Iterable[Arrays], model: Arrays | None, sizes: Iterable[float] | None, nodes: Iterable[Hashable] | None
    ) -> Any:
        """Return a round's result. Attributes are replaced at the end and never changed in place, so a shallow copy is safe."""
        if isinstance(vectors, Tensor | np.ndarray):
            require(vectors.ndim > 1, "the shape of vectors", tuple(vectors.shape), "(m, d)")
        given = listed("vectors", vectors)
        whole = model is not None
        form = self._form_of(given, model)
        if sizes is None:
            sizes = [1.0] * len(given)
        inputs = read_inputs(form, given, one_for_each("sizes", sizes, len(given)))
        like = model if whole else inputs.usual
        require(like is not None, "vectors[0]", type(given[0]).__name__, f"a {form.kind} that fits, if all nodes abstain")
        has_seen_models, last_model = self._last_model(inputs)
        whole = whole or last_model is not None
        start = self._start(last_model or form.read("model", like), whole=whole)

        if nodes is None and self._ids:
            require(set(self._ids) == set(range(len(given))), "nodes", None, "given, because earlier rounds had other nodes")
        senders = checked_nodes(nodes, len(given))
        ids = dict(self._ids)
        for node in senders:
            ids.setdefault(node, len(ids))

        # A flat vector holds no statistics, and differences do not show them.
        reader = UpdateReader(start, whole=whole, detects_statistics=whole and form.kind != "flat vector")
        conditions = Conditions(connected=[*ids.values()], sampled=len(given) < len(ids))
        round_ = self._round(reader, inputs, [ids[node] for node in senders], conditions)
        states = self._states if last_model is None else self._model_states
        outcome, states, correct = self._aggregate(round_, states)
        step = as_dense(outcome.step)
        position = round_.layout.flatten(start) - step
        if last_model is not None and any(outcome.weights):
            accepted = [arrays for i, arrays in inputs.arrays.items() if ids[senders[i]] in round_.nodes]
            position = self._bounded_as_update(position, accepted, round_)
        arrays = round_.layout.join(position if whole else step, outcome.buffers or {})
        if model is not None and correct is not None:  # only a whole model shows what the steps have taught
            corrected, states = correct(SteppedModel(arrays, None), states)
            arrays = {**arrays, **corrected}
        result = form.write(arrays, like)

        weight_of = dict(zip(round_.nodes, outcome.weights, strict=True))
        reasons = {rejection.node_id: rejection.detail for rejection in round_.rejected}
        self.weights = {node: weight_of.get(ids[node], 0.0) for node in senders}
        self._rejected = {node: reasons[ids[node]] for node in senders if ids[node] in reasons}
        if last_model is None:
            self._states = states
        else:
            self._model_states = states
        self._form = form
        self._rounds = round_.number
        self._warning = outcome.weakened
        self._ids = ids
        if not whole:
            self._model = position
        self._has_seen_models = has_seen_models
        self._last_result = None
        if model is None and (has_seen_models or round_.number < WATCHED_ROUNDS):
            self._last_result = {name: array.clone() for name, array in arrays.items()}  # a buffer may be a node's own
        return result

    def _aggregate(self, round_: Round, states: States) -> tuple[Outcome, States, Correction | None]:
        """Run the stages, and aggregate the buffers. Where a server would skip the round, the step is zero."""
        trim = self._defence.trim
        if not round_.updates:
            why = "no vector is finite" if round_.asked else "all nodes abstain"
            return _zero_step(round_, trim, why), states, None
        with one_blas_thread():
            result = self._defence.run(round_, states)
        if isinstance(result.outcome, ConfigurationError):
            raise result.outcome
        if isinstance(result.outcome, SkippedRound):
            return _zero_step(round_, trim, str(result.outcome)), result.states, None
        log_new(result.measurements.notices, self._logged)
        return _with_buffers(result.outcome, round_, defended=bool(trim)), result.states, result.correct

    def _last_model(self, inputs: Inputs) -> tuple[bool, Mapping[str, Tensor] | None]:
        """Return whether this run's inputs have looked like whole models, and the last result if these are changes to it."""
        if self._last_result is None:
            return self._has_seen_models, None
        layout = Layout.of(self._last_result)
        last = sample_of(layout.flatten(self._last_result))
        samples = [sample_of(layout.flatten(arrays)) for arrays in inputs.arrays.values()]
        samples = [sample for sample in samples if np.isfinite(sample).all()]
        has_seen_models = self._has_seen_models or look_like_models(samples, last)
        if has_seen_models and are_near(samples, last):
            return True, self._last_result
        return has_seen_models, None

    def _bounded_as_update(self, result: Tensor, accepted: Sequence[Mapping[str, Tensor]], round_: Round) -> Tensor:
        """Limit the length of a ``result`` of shape (d,), because the inputs that look like models may be updates."""
        attackers = min(trim_of(self._defence.trim, round_.asked), (len(accepted) - 1) // 2)
        bound = self._defence.norm_bound(round_.asked, round_.conditions)
        flatten = round_.layout.flatten
        return within_both_bounds(result, flatten(round_.model), map(flatten, accepted), attackers, bound)

    def _form_of(self, vectors: Sequence[Arrays], model: Arrays | None) -> Form:
        """Return the form that this round's inputs must have. The first call fixes it, and whether they are whole models."""
        if self._rounds and self._model is None:
            require(model is not None, "model", None, "given, as in earlier rounds")
        elif self._rounds:
            require(
                model is None, "model", type(model).__name__, "left out, as in earlier rounds, or given to a new Aggregator"
            )
        if self._form is not None:
            return self._form
        if model is not None:
            return Form.of("model", model).with_shapes(self._shapes)
        return common_form(vectors).with_shapes(self._shapes)

    def _start(self, arrays: Mapping[str, Tensor], *, whole: bool) -> dict[str, Tensor]:
        """Return the round's model in at least float32. ``arrays`` are that model if ``whole``, and else an update."""
        layout = Layout.of(arrays)
        buffers = {slot.name: arrays[slot.name] for slot in layout.uncompressed}
        if whole:
            weights = layout.flatten(arrays)
        else:
            buffers = {name: torch.zeros_like(array) for name, array in buffers.items()}
            weights = torch.zeros(layout.dim, dtype=layout.working_dtype, device="cpu") if self._model is None else self._model
        start = buffers | {slot.name: weights[slot.start : slot.stop].reshape(slot.shape) for slot in layout.compressed}
        return {name: start[name] for name in layout.order}

    def _round(self, reader: UpdateReader, inputs: Inputs, ids: Sequence[int], conditions: Conditions) -> Round:
        """Return the round that a server would make of the inputs. ``ids`` has their node ids, in order."""
        replies = [reader(ids[i], arrays, inputs.sizes[i]) for i, arrays in inputs.arrays.items()]
        replies += [Rejection(ids[i], Reason.ARRAYS, why) for i, why in inputs.malformed.items()]
        return Round(
            self._rounds + 1,
            _DENSE,
            reader.layout,
            _DENSE.spans(reader.layout, reading=True),
            reader.start,
            [reply for reply in replies if isinstance(reply, Update)],
            [reply for reply in replies if isinstance(reply, Rejection)],
            Policy(),
            absent=inputs.abstentions,
            asked=len(replies),
            conditions=conditions,
        )


class _PublicClass:
    """Stands for `Aggregator` in a pickle, under its public name, so that the pickle outlives a move of this module."""

    def __call__(self) -> Aggregator:
        return Aggregator()

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, ("flwr_robustcomp:Aggregator",)


def _zero_step(round_: Round, trim: int | float, why: str) -> Outcome:
    """Return the outcome that leaves the model and its buffers as they are, unless the round is too small for ``trim``."""
    count = round_.asked + round_.absent
    require(2 * trim < count, "trim", trim, f"less than half of the {count} vectors")
    zero = torch.zeros(round_.layout.dim, dtype=round_.layout.dtype, device="cpu")
    buffers = {slot.name: round_.model[slot.name] for slot in round_.layout.uncompressed}
    return Outcome(zero, [0.0] * len(round_), weakened=f"the step is zero, because {why}", buffers=buffers)


def _with_buffers(outcome: Outcome, round_: Round, *, defended: bool) -> Outcome:
    """Add the buffers as a server does, unless the stages have: medians, or weighted means if no attacker is expected."""
    if outcome.buffers is not None:
        return outcome
    weights = None if defended else outcome.weights
    return replace(outcome, buffers=new_buffers(round_.updates, round_.layout, round_.model, weights))
