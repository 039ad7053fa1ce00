"""Resuming from a checkpoint, which is fully validated first, and the replay of its rounds to the loop."""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import zip_longest
from pathlib import Path
from typing import Protocol, cast, runtime_checkable

from flwr.app import Array, ArrayRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Strategy

from flwr_robustcomp import wire
from flwr_robustcomp._internal.differences import array_differences
from flwr_robustcomp.checkpoints.app_variables import AppVariables
from flwr_robustcomp.checkpoints.fields import damaged
from flwr_robustcomp.checkpoints.history import HISTORY_FILE, Entry, read_history
from flwr_robustcomp.checkpoints.kept import KeptRounds, advising_rollback, earlier_snapshot, read_latest
from flwr_robustcomp.checkpoints.snapshot import Snapshot, model_in
from flwr_robustcomp.errors import ConfigurationError, WireError, printable, require
from flwr_robustcomp.migrations.moments import with_flowers_moments
from flwr_robustcomp.randomness import reseed_global_generators, restored_sampler
from flwr_robustcomp.strategies import Decompressed
from flwr_robustcomp.strategies.flower.private import PRIVATE
from flwr_robustcomp.strategies.flower.stateful import CLIP_RECORD, Stateful, check_state, stateful
from flwr_robustcomp.strategies.nodes.ledger import LEDGER_RECORD
from flwr_robustcomp.strategies.progress.tracker import PROGRESS_RECORDS
from flwr_robustcomp.strategies.protected import Protected
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.privacy import SPENT_RECORD


@runtime_checkable
class KeepsNodeStates(Protocol):
    """A Grid whose nodes stop with the server, as in a simulation, so that the checkpoint must hold their states."""

    def node_states(self) -> dict[int, RecordDict]:
        """Return `Context.state` of every node by its id."""
        ...

    def restore_node_states(self, states: Mapping[int, RecordDict]) -> None:
        """Replace the nodes' states with the saved ones, by node id."""
        ...


_ALWAYS = (LEDGER_RECORD, "robustcomp.step", "robustcomp.byzfl", CLIP_RECORD, SPENT_RECORD)
"""Names of state records that a checkpoint must contain if the resuming strategy uses them. Other records may be missing."""

_OF_THE_RUN = (LEDGER_RECORD, SPENT_RECORD, *PROGRESS_RECORDS)
"""Names of the state records that stay when a run goes on with another strategy, step or dtype."""

_REMEDY = "undo what you have changed since, or give another checkpoint folder"


def name_of(strategy: Strategy) -> str:
    """Return the class name of a strategy, with any wrapped strategy in parentheses: ``Decompressed(FedAvg)``."""
    if type(strategy) is Protected:
        return name_of(strategy.defence)
    name = type(strategy).__name__
    return f"{name}({name_of(strategy.strategy)})" if isinstance(strategy, (Decompressed, *PRIVATE)) else name


def restore_strategy(strategy: Strategy, state: RecordDict) -> None:
    """Restore a strategy's saved state; `ConfigurationError` if a required record is missing or has the wrong type.

    On any exception the strategy is rolled back, by calling its `restore` with its previous `state`.
    """
    asked = stateful(strategy)
    before = asked.state()
    for name, current in before.items():
        record = state.get(name)
        if type(record) is not type(current) and (record is not None or name in _ALWAYS):
            got = "none" if record is None else type(record).__name__
            raise ConfigurationError(f"strategy must find its {name!r}, a {type(current).__name__}, got {got}")
    try:
        asked.restore(state)
    except BaseException:
        asked.restore(before)
        raise


@dataclass(frozen=True)
class Resumption:
    """A validated checkpoint, ready to resume from: the snapshot and its path, its model, and the history of its rounds."""

    path: Path
    snapshot: Snapshot
    model: ArrayRecord
    rounds: Sequence[Entry]

    def fitted(self, strategy: Strategy, initial: ArrayRecord, changed: Collection[str]) -> Resumption:
        """Return the checkpoint as this strategy takes it; `ConfigurationError` if it is another's, or its state is invalid.

        ``changed`` names those of "strategy", "step" and "dtype" that the user has changed on purpose. The optimiser, the
        defence and the downlink then begin anew.
        """
        snapshot = self.snapshot
        if "strategy" not in changed:
            _require_same(self.path, "strategy", name_of(strategy), snapshot.strategy)
        state = snapshot.records["strategy"]
        if not isinstance(strategy, (Stateful, *PRIVATE)) and not state:  # format 12 lacks what the app's wrapper holds
            state = stateful(strategy).state()
        if changed:
            lasting = {name: state[name] for name in _OF_THE_RUN if name in state}
            state = RecordDict({**stateful(strategy).state(), **lasting})
        model = _cast(self.model, initial) if "dtype" in changed else self.model
        try:
            if isinstance(strategy, Protected) and (carried := strategy.optimiser_attributes):
                state = with_flowers_moments(state, carried, model, strategy.defence.packing.layout(wire.shared_tensors(model)))
            check_state(strategy, state, model)
        except Exception as error:  # a custom strategy may raise anything
            raise damaged(self.path, error) from error
        return replace(self, model=model, snapshot=replace(snapshot, records=snapshot.records | {"strategy": state}))

    def put_in_place(self, strategy: Strategy, grid: Grid) -> None:
        """Load the checkpoint's state into the strategy and the nodes, and reseed the global random generators.

        If the strategy refuses its state, raise `ConfigurationError` and change nothing.
        """
        snapshot, before = self.snapshot, stateful(strategy).state()
        # The steps that can fail come first.
        try:
            restore_strategy(strategy, snapshot.records["strategy"])
        except Exception as error:  # a custom strategy may raise anything
            raise damaged(self.path, error) from error
        if isinstance(grid, KeepsNodeStates):
            try:
                grid.restore_node_states(snapshot.nodes)
            except BaseException:  # workers that died
                restore_strategy(strategy, before)
                raise
        elif snapshot.nodes:
            LOG.warning(
                "Nodes of this grid keep their states themselves: those of %d nodes are left aside", len(snapshot.nodes)
            )
        # An app that seeds its generators when it starts would draw the privacy noise of round 1 again.
        reseed_global_generators()


def find_resumption(path: Path, *, run: str, initial: ArrayRecord, num_rounds: int | None) -> Resumption | None:
    """Load and validate the checkpoint at ``path`` without changing any state; None if there is none.

    Raises `ConfigurationError` if it is damaged, belongs to another run or model, or is past ``num_rounds``.
    """
    snapshot = read_latest(path.parent)
    if snapshot is None:
        return None
    try:
        model = model_in(snapshot)
        restored_sampler(snapshot.random)
        AppVariables.check(snapshot.records.get("variables", RecordDict()))
    except ValueError as error:
        raise damaged(path, error) from error
    _require_same(path, "run", run, snapshot.run)
    _require_same_model(path, initial, model)
    _check_model(path, model, initial)
    require(
        num_rounds is None or num_rounds >= snapshot.round_,
        "num_rounds",
        num_rounds,
        f"at least the checkpoint's {snapshot.round_}",
    )
    with advising_rollback(path.parent):
        rounds = [*snapshot.rounds, *read_history(path.with_name(HISTORY_FILE), snapshot.history)]
    if rounds and (rounds[-1].round_ > snapshot.round_ or (snapshot.history.lines and rounds[-1].round_ != snapshot.round_)):
        raise damaged(path, ValueError(f"it is of round {snapshot.round_}, its history of {rounds[-1].round_}"))
    return Resumption(path, snapshot, model, rounds)


def _require_same(path: Path, subject: str, current: str, saved: str) -> None:
    if current != saved:
        first_difference = next(index for index, (a, b) in enumerate(zip_longest(current, saved)) if a != b)
        start = max(first_difference - 60, 0)  # of a long text, the part that differs
        got = f"{str(path)!r} of {_excerpt(saved, start)}"
        raise ConfigurationError(f"checkpoint must be of this {subject} ({_excerpt(current, start)}), got {got}: {_REMEDY}")


def _require_same_model(path: Path, initial: ArrayRecord, saved: ArrayRecord) -> None:
    # The experiment has the dtypes: Flower's means of float16 and of integers are wider than the model that they started from.
    difference = array_differences(_shapes(saved), _shapes(initial))
    if not difference and list(initial) != list(saved):
        name, other = next(pair for pair in zip(initial, saved, strict=True) if pair[0] != pair[1])
        difference = printable(f"has another order, with {name!r} in the place of {other!r}")
    if difference:
        raise ConfigurationError(f"checkpoint must be of this model, got {str(path)!r}, and this model {difference}: {_REMEDY}")


def _cast(model: ArrayRecord, like: ArrayRecord) -> ArrayRecord:
    """Return a model in the dtypes of another."""
    return wire.to_arrays({name: wire.view_dense(array).to(wire.view_dense(like[name]).dtype) for name, array in model.items()})


def _check_model(path: Path, model: ArrayRecord, initial: ArrayRecord) -> None:
    """Raise `ConfigurationError` if a saved model array is unreadable. Arrays also unreadable in ``initial`` are skipped."""
    for name, array in model.items():
        try:
            wire.read_dense(initial[name])
        except WireError:
            continue
        try:
            wire.read_dense(array, tuple(array.shape))
        except WireError as error:
            raise damaged(path, ValueError(f"array {name!r} of the model: {error}")) from error


def _shapes(arrays: ArrayRecord) -> dict[str, tuple[int, ...]]:
    return {name: tuple(array.shape) for name, array in arrays.items()}


def _excerpt(value: str, start: int, most: int = 120) -> str:
    before = "..." if start else ""
    after = "..." if len(value) > start + most else ""
    return repr(f"{before}{value[start : start + most]}{after}")


AGGREGATE = "aggregate"
"""The record beside a checkpoint's model with the round's aggregate or the initial model, if the app's loop changed that."""

EARLIER_MODELS = "earlier_models"
"""In ``accept``, it lets the checkpoint's model stand for those of all earlier rounds."""


class Replay:
    """The models up to a checkpoint. Most loops only pass the earlier ones on, so these are loaded when they are read.

    With ``latest_only``, each is the checkpoint's.
    """

    def __init__(self, resumption: Resumption, *, latest_only: bool) -> None:
        self.snapshot = resumption.snapshot
        self.model = resumption.model
        self._kept = KeptRounds(resumption.path.parent)
        self._latest_only = latest_only

    def initial(self) -> ArrayRecord:
        """Return the model that the run began with. If its file is gone, reading it raises `ConfigurationError`."""
        return ArrayRecord(dict(self.model)) if self._latest_only else self.aggregate(0)

    def aggregate(self, round_: int) -> ArrayRecord:
        """Return what ``aggregate_train`` has returned in a round. Reading an earlier one may raise `ConfigurationError`."""
        if self._latest_only:
            return self.model
        if round_ == self.snapshot.round_:
            return _aggregate_in(self.snapshot, self.model)
        load = functools.cache(functools.partial(self._load, round_))
        record = ArrayRecord()  # whose constructor would read the arrays
        record.update({name: _LazyArray(name, array, load) for name, array in self.model.items()})
        return record

    def _load(self, round_: int) -> ArrayRecord:
        # All or none: a loop that stopped halfway could leave an early model in the file of its best one.
        needed = range(1, self.snapshot.round_) if round_ else [0]
        if not set(self._kept.rounds()).issuperset(needed):
            raise ConfigurationError(
                f"The run cannot resume, because your start() reads the model of round {round_}, and not all rounds are kept: "
                f"read the models in evaluate_fn, or pass accept=[{EARLIER_MODELS!r}] to Checkpointed to give it the latest one"
            )
        snapshot = earlier_snapshot(self._kept, round_, self.snapshot, "round")
        return _aggregate_in(snapshot, model_in(snapshot))


def _aggregate_in(snapshot: Snapshot, model: ArrayRecord) -> ArrayRecord:
    return snapshot.records["model"].array_records.get(AGGREGATE, model)


class _LazyArray(Array):
    """An Array that gets its bytes from the record that ``load`` returns."""

    def __init__(self, name: str, like: Array, load: Callable[[], ArrayRecord]) -> None:
        vars(self).update(dtype=like.dtype, shape=like.shape, stype=like.stype, _name=name, _load=load)

    def __getattr__(self, name: str) -> bytes:
        if name != "data":
            raise AttributeError(name)
        return cast("bytes", self._load()[self._name].data)  # type: ignore[operator]
