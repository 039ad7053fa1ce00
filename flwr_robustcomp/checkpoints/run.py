"""`CheckpointedRun`, one ``start`` of `Checkpointed`: it saves and resumes from the calls that any loop of rounds makes."""

from __future__ import annotations

import copy
import functools
import itertools
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.checkpoints.app_variables import AppVariables
from flwr_robustcomp.checkpoints.experiment import (
    STRUCTURE,
    Experiment,
    changes_since,
    differing,
    experiment_of,
    refusal,
    settings_of,
)
from flwr_robustcomp.checkpoints.history import HISTORIES, HISTORY_FILE, Entry, Mark, append_history
from flwr_robustcomp.checkpoints.kept import (
    KeptRounds,
    command_line,
    earlier_snapshot,
    latest_by,
    link_file,
    most_promised,
    seen_from,
)
from flwr_robustcomp.checkpoints.lock import locked
from flwr_robustcomp.checkpoints.resumption import (
    AGGREGATE,
    EARLIER_MODELS,
    KeepsNodeStates,
    Replay,
    Resumption,
    find_resumption,
    name_of,
    restore_strategy,
)
from flwr_robustcomp.checkpoints.rollback import Rollback, amend, tidy_up
from flwr_robustcomp.checkpoints.snapshot import Snapshot, model_in, write_snapshot
from flwr_robustcomp.checkpoints.spending import PrivacyLedger, open_ledger
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.randomness import detach_sampler, restored_sampler, sampler_state, sampling_from, secret_seed
from flwr_robustcomp.strategies.base import CompressedStrategy
from flwr_robustcomp.strategies.flower.builtin import check_nodes, is_overridden, layers_of, start_arguments
from flwr_robustcomp.strategies.flower.hooks import Hooks
from flwr_robustcomp.strategies.flower.private import PRIVATE, accountant_of
from flwr_robustcomp.strategies.flower.stateful import has_foreign_moments, stateful
from flwr_robustcomp.strategies.monitoring.history import RunHistory
from flwr_robustcomp.strategies.nodes.sampling import MinimumNodes, ask_remaining, training_on
from flwr_robustcomp.strategies.observer import MetricNames
from flwr_robustcomp.strategies.progress.tracker import Progress
from flwr_robustcomp.strategies.protected import Protected, server_of
from flwr_robustcomp.strategies.report import RolledBack, RunId
from flwr_robustcomp.wire.flower import LOG, start_options
from flwr_robustcomp.wire.flower.grids import grids_in, has_superlink

_OF_A_ROUND = ("configure_train", "aggregate_train", "configure_evaluate", "aggregate_evaluate", "summary")
_CONFIGS = ("train_config", "evaluate_config")


@dataclass(frozen=True)
class Options:
    """The parameters of `Checkpointed`. ``settings`` are those of `settings_of`, with the app's."""

    path: Path
    run: str
    every: int
    keep: int
    accept: tuple[str, ...]
    app_state: RecordDict
    settings: dict[str, Any]
    counts_replies: bool
    compares_settings: bool


class CheckpointedRun:
    """Stands between a loop of rounds, Flower's or the app's own, and the strategy.

    A round is saved when the next one begins, or the loop ends. After a resume the loop still counts from its first round, and
    up to the checkpoint it gets no messages to send, and the saved metrics.

    The app's own loop can change the app's state between two calls, and does so again when it resumes. So that state is saved
    as it was after the round's last call, and restored after that call.
    """

    def __init__(self, strategy: Strategy, options: Options, variables: AppVariables, notes: list[Any]) -> None:
        self._strategy = strategy
        self._options = options
        self._path = options.path
        self._variables = variables
        self._notes = notes
        looping = [strategy, strategy.looping] if isinstance(strategy, Protected) else [strategy]
        self._has_own_loop = any(is_overridden(layer, "start") for layer in looping)
        self._called = strategy  # the layer whose methods the loop calls
        self._is_in_call = False
        self._ledger: PrivacyLedger | None = None
        self._replay: Replay | None = None  # until the loop has passed the checkpoint's round
        self._accepted: Collection[str] = ()  # the settings that differ from the checkpoint's
        self._changed_before: set[str] | None = None  # the variables, until the app's own loop makes its first call
        self._saved: int | None = None  # the round of the checkpoint on disk
        self._done = 0  # the rounds before the resume
        self._round = 0  # the rounds that the loop has begun
        self._number: int | None = None  # the loop's own number for the last of them
        self._is_counted = True  # whether this round belongs to the run, unlike those after ``policy.stop_after``
        self._is_pending = True  # whether it has its model, and no entry in the history yet
        self._aggregate: ArrayRecord | None = None  # what `aggregate_train` has returned in it, or the initial model
        self._app_records: dict[str, RecordDict] = {}  # after the latest call of the app's own loop
        self._entered = 0  # the number of notes already in history entries
        self._unsaved: list[Entry] = []
        self._mark = Mark()

    @property
    def is_replaying(self) -> bool:
        """Whether the loop is in a round that the checkpoint holds."""
        return self._replay is not None

    # -- the start -----------------------------------------------------------------------------------------------------------

    def start(self, wrapper: Strategy, args: Sequence[Any], options: Mapping[str, Any]) -> Result:
        """Run the strategy's loop with these arguments, on the ``wrapper`` that passes each call on to this object."""
        start, named = self._loop(wrapper, args, options)
        grid_name = _argument_of(Grid, "grid", named)
        model_name = _argument_of(ArrayRecord, "initial_arrays", named)
        grid = named[grid_name]
        num_rounds = named["num_rounds"] if isinstance(named.get("num_rounds"), int) else None
        configs = {name: named[name] if isinstance(named.get(name), Mapping) else ConfigRecord() for name in _CONFIGS}
        self._engine = next((layer for layer in grids_in(grid) if isinstance(layer, KeepsNodeStates)), grid)
        with locked(self._path.parent, wait=has_superlink(grid)), self._opened_ledger(self._engine) as ledger:
            self._open(ledger, named[model_name], num_rounds, configs)
            if self._replay is not None:
                named[model_name] = self._replay.initial() if self._has_own_loop else self._model
            if self._has_own_loop:
                self._changed_before = self._variables.changed()
            else:
                named |= configs
            named |= self._watched(grid_name, named)
            positional = tuple(named.values())[: len(args)]
            by_name = dict(tuple(named.items())[len(args) :])
            with self._running(grid, num_rounds):
                with self._hooked(wrapper):
                    result = start(*positional, **by_name)
                if self._has_own_loop and self._number is None and num_rounds != 0:
                    LOG.warning("No round was saved, because your start() did not call its strategy's configure_train")
        if not self._has_own_loop:
            result = self._result
        return result if self._history is None else self._history.conclude(result)

    def _loop(
        self, wrapper: Strategy, args: Sequence[Any], options: Mapping[str, Any]
    ) -> tuple[Callable[..., Result], dict[str, Any]]:
        """Return the function that runs the rounds, and its arguments by name, the positional ones first."""
        if self._has_own_loop:
            is_wrapped = isinstance(self._strategy, Protected) and not is_overridden(self._strategy, "start")
            declared = cast("Protected", self._strategy).looping.start if is_wrapped else self._strategy.start
            return self._strategy.start, start_arguments(declared, args, options)
        start = functools.partial(Strategy.start, wrapper)
        named = start_arguments(start, args, options)
        named |= start_options(named.pop("should_stop", None))
        bound = signature_of(start).bind(**named)
        bound.apply_defaults()
        return start, bound.arguments

    @contextmanager
    def _hooked(self, wrapper: Strategy) -> Iterator[None]:
        """Lead the calls of the app's own loop to the ``wrapper``. That loop may leave the rounds to a strategy inside."""

        def call(layer: Strategy, name: str, /, *args: Any, **options: Any) -> Any:
            if self._is_in_call:
                return getattr(layer, name)(*args, **options)
            self._called = layer
            self._is_in_call = True
            try:
                return getattr(wrapper, name)(*args, **options)
            finally:
                self._is_in_call = False

        with ExitStack() as stack:
            for layer in layers_of(self._strategy) if self._has_own_loop else ():
                stack.enter_context(Hooks(layer, {name: functools.partial(call, layer, name) for name in _OF_A_ROUND}))
                if isinstance(server_of(layer), CompressedStrategy):  # which has hooks of its own on those inside
                    break
            yield

    def _open(
        self, ledger: PrivacyLedger, initial: ArrayRecord, num_rounds: int | None, configs: Mapping[str, ConfigRecord]
    ) -> None:
        """Begin the run, or go on from the folder's checkpoint."""
        path = self._path
        resumption = find_resumption(path, run=self._options.run, initial=initial, num_rounds=num_rounds)
        rollback = Rollback() if resumption is None else Rollback.of(resumption.snapshot, path)
        self._variables.follow(configs)
        tables = {"run_config": self._run_config or {}, "settings": self._options.settings["app"], **configs}
        self._experiment: Experiment = experiment_of(self._strategy, initial, num_rounds, tables, path.parent)
        changed = [] if resumption is None else self._changes_from(resumption.snapshot)
        if changed and resumption is not None and resumption.snapshot.round_ == 0 and not rollback.branch:
            resumption, rollback = None, Rollback()  # that start failed before it had trained anything
        self._result = Result()
        self._hold(initial)
        self._aggregate = self._result.arrays
        if resumption is not None:
            resumption = self._resume(resumption, changed, self._engine, initial, num_rounds)
        ledger.restore()
        self._notes.clear()
        self._sampler = detach_sampler() if resumption is None else restored_sampler(resumption.snapshot.random)
        if resumption is not None:
            self._go_on(resumption)
            tidy_up(path.parent, self._done, rollback)
        self._follow(rollback, self._engine)
        if num_rounds == self._done:
            LOG.warning(
                "All %d rounds are done already, and nothing is trained: give more rounds, or another folder than %s",
                num_rounds,
                path.parent.absolute(),
            )

    def _watched(self, grid_name: str, named: Mapping[str, Any]) -> dict[str, Any]:
        """Return the loop's Grid and callbacks, as this object and this package's strategy need them."""
        watched: dict[str, Any] = {}
        evaluate_fn = named["evaluate_fn"] if callable(named.get("evaluate_fn")) else None
        timeout = named.get("timeout", 3600)
        for layer in layers_of(self._strategy):
            if isinstance(server := server_of(layer), CompressedStrategy):
                server.note_first_model(self._model)
                reads_replies = layer is not server and is_overridden(layer, "aggregate_train", "aggregate_evaluate")
                whole = self._has_own_loop or layer is not self._strategy or reads_replies
                seconds = timeout if isinstance(timeout, int | float) else None
                watched[grid_name] = server.begin(named[grid_name], seconds, whole=whole)
                evaluate_fn = server.observed(evaluate_fn)
                self._restore_metric_names(server.history.metric_names)
        if evaluate_fn is not None:
            watched["evaluate_fn"] = functools.wraps(evaluate_fn)(functools.partial(self._evaluate, evaluate_fn))
        if callable(should_stop := named.get("should_stop")):
            watched["should_stop"] = lambda *args, **options: not self.is_replaying and should_stop(*args, **options)
        return watched

    @contextmanager
    def _running(self, grid: Grid, num_rounds: int | None) -> Iterator[None]:
        """Return the context of the loop, which saves the last round at its end."""
        with ExitStack() as stack:
            LOG.addFilter(self._is_logged)
            stack.callback(LOG.removeFilter, self._is_logged)
            history = self._history
            if history is not None:
                if metrics := self._result.evaluate_metrics_serverapp.get(self._done):
                    # The policy may only now have begun to keep the best model.
                    history.progress.hear_server(self._done, metrics, self._result.arrays)
                history.monitor.way_back = functools.partial(self._way_back, grid) if self._options.keep else None
                stack.callback(lambda: setattr(history.monitor, "way_back", None))
                stack.callback(setattr, history, "run", None)
                in_flowers_loop = not self._has_own_loop
                stack.enter_context(
                    history.running(num_rounds, self._result, after_round=self._done, in_flowers_loop=in_flowers_loop)
                )
            yield
            if self._round < self._done:
                raise ConfigurationError(f"start() must get to the checkpoint's round {self._done}, got to {self._round}")
            self._end_round(is_last=True)

    def _is_logged(self, record: logging.LogRecord) -> bool:
        return record.levelno > logging.INFO or not 0 < self._round < self._done

    @property
    def _run_config(self) -> Mapping[str, Any] | None:
        return None if self._history is None else self._history.run_config

    def _resume(
        self, resumption: Resumption, changed: Collection[str], grid: Grid, initial: ArrayRecord, num_rounds: int | None
    ) -> Resumption:
        """Put a checkpoint's state in place if the ``changed`` settings are accepted; return it as the strategy took it."""
        snapshot = resumption.snapshot
        if not set(changed).issubset(self._options.accept):
            raise refusal(changed, snapshot.experiment, self._experiment, self._path.parent)
        resumption = resumption.fitted(self._strategy, initial, [name for name in changed if name in STRUCTURE])
        self._accepted = changed
        self._replay = Replay(resumption, latest_only=EARLIER_MODELS in self._options.accept)
        app_state = dict(self._options.app_state.items())
        try:
            if not self._has_own_loop:  # which may first have to construct some of the variables
                self._restore_app(self._replay)
            with self._variables.disregarding():
                resumption.put_in_place(self._strategy, grid)
        except BaseException:
            self._options.app_state.clear()
            self._options.app_state.update(app_state)
            raise
        self._options.settings.update(
            settings_of(self._strategy)
        )  # the user may have assigned attributes since the construction
        changes = changes_since(snapshot.settings, self._options.settings)
        is_finished = snapshot.round_ == num_rounds or self._has_stopped
        chosen = {name for name in changes if not name.startswith(snapshot.changed_defaults)}
        if is_finished and self._options.compares_settings and not changed and not chosen.issubset(self._options.accept):
            longer = "a larger policy.stop_after" if self._has_stopped else "more rounds"
            raise ConfigurationError(
                f"{str(self._path.parent)!r} holds a finished run, where {', '.join(changes.values())}: give a new run its own "
                f"folder, or {longer}, or pass accept={list(changes)!r} to Checkpointed to get that run's model"
            )
        LOG.info("Going on after round %d of %s", snapshot.round_, self._path)
        if self._options.compares_settings and not snapshot.experiment:
            LOG.warning("The checkpoint does not record the app's strategy and settings: the current ones count from now on")
        if changes or changed:
            shown = dict(zip(changed, changed, strict=True)) | changes
            LOG.warning("The run resumes with other settings than its checkpoint's: %s", ", ".join(shown.values()))
        return resumption

    def _changes_from(self, snapshot: Snapshot) -> list[str]:
        """Return the names of the settings in which this start differs from a checkpoint's run."""
        stored = snapshot.experiment
        if not self._options.compares_settings:
            return []
        if not stored:
            return ["strategy"] if has_foreign_moments(self._strategy, snapshot.records["strategy"]) else []
        if self._run_config is None:  # as in a strategy that was pickled
            self._experiment |= {name: value for name, value in stored.items() if name.startswith("run_config.")}
        # What the run itself has added to a config or changed in these objects is state, and no setting.
        moved = self._variables.changed()
        for name in AppVariables.names_in(snapshot.records.get("variables", RecordDict())):
            if name not in stored:
                self._experiment.pop(name, None)
            elif name in moved:
                self._experiment[name] = stored[name]
        return differing(stored, self._experiment)

    @contextmanager
    def _opened_ledger(self, grid: Grid) -> Iterator[PrivacyLedger]:
        nodes = grid if isinstance(grid, KeepsNodeStates) and self._options.counts_replies else None
        with open_ledger(self._path.parent, accountant_of(self._strategy), nodes) as ledger:
            self._ledger = ledger
            try:
                yield ledger
            finally:
                self._ledger = None

    @property
    def _history(self) -> RunHistory | None:
        """The history of this package's strategy; None around one of Flower's."""
        servers = map(server_of, layers_of(self._strategy))
        return next((server.history for server in servers if isinstance(server, CompressedStrategy)), None)

    def _follow(self, rollback: Rollback, grid: Grid) -> None:
        """Leave out the nodes that `roll_back` has named, and pass on that the run went back."""
        if not rollback.identity:
            former = None if self._saved is None else ""
            rollback = rollback.model_copy(update={"identity": f"{secret_seed():x}", "former_identity": former})
        folders = [] if self._history is None else self._history.observer.record_folders()
        self._rollback = rollback.model_copy(update={"record_folders": seen_from(self._path.parent, folders)})
        self._exclusion = rollback.exclusion()
        if self._saved is None:  # so that round 1 need not write the first checkpoint again for them
            self._exclusion.learn(grid)
        self._checked = False
        if rollback.without:
            allowed = "none with a privacy wrapper outside configured_strategy, whose noise counts on all nodes"
            require(not self._noise_needs_all, "nodes left out", self._exclusion.labels, allowed)
            LOG.info("These nodes are left out: %s", ", ".join(self._exclusion.labels))
        if not isinstance(grid, KeepsNodeStates):  # such nodes must drop the residuals and momenta of abandoned rounds
            training_on(grid).branch = rollback.branch
        history = self._history
        if history is not None:
            history.nodes.begin(self._exclusion)
            history.run = RunId(rollback.identity, rollback.former_identity)
            history.rolled_back = None if rollback.abandoned is None else RolledBack(rollback.abandoned, self._exclusion.labels)

    @property
    def _noise_needs_all(self) -> bool:
        """Whether a privacy wrapper stands outside this package's strategy, where a node that is left out is no zero update."""
        layers = layers_of(self._strategy)
        outside = itertools.takewhile(lambda layer: not isinstance(server_of(layer), CompressedStrategy), layers)
        return any(isinstance(layer, PRIVATE) for layer in outside)

    def _way_back(self, grid: Grid, good_round: int, nodes: Collection[int], alarm: bool) -> str | None:
        """Return the command that goes back to a good round without these nodes, and keep its round; None if it would fail.

        An alarm's round is kept even then.
        """
        if self._saved is None:
            return None
        goes_on = self._goes_on_without(nodes, grid)
        if not (goes_on or alarm):
            return None
        saved = [*KeptRounds(self._path.parent).before(self._saved), self._saved]
        promised = [round_ for round_ in saved if round_ in self._rollback.promised]
        has_room = len(promised) < most_promised(self._options.keep, alarm=alarm)
        to = latest_by(saved if has_room else promised, good_round)
        if to is None:
            return None
        sites = self._exclusion.sites
        rollback = self._rollback.knowing(sites)
        self._amend(rollback if to in promised else rollback.model_copy(update={"promised": (*promised, to)}))
        return command_line(self._path.parent, to, map(sites.word_for, sorted(nodes))) if goes_on else None

    def _amend(self, rollback: Rollback) -> None:
        """Save at once what a printed command relies on, since the run may stop before its next checkpoint."""
        if rollback != self._rollback:
            amend(self._path, rollback)
            self._rollback = rollback

    def _goes_on_without(self, keys: Collection[int | str], grid: Grid) -> bool:
        """Whether the run could train on if it left out these nodes too."""
        sample = cast("RunHistory", self._history).sampling.last_sample
        if not keys or sample is None:
            return True
        shortage = sample.shortage(self._exclusion.extended(keys), list(grid.get_node_ids()))
        return shortage is None and not self._noise_needs_all

    def _go_on(self, resumption: Resumption) -> None:
        """Load the round count, model, metrics and notes from a checkpoint."""
        self._done = self._saved = resumption.snapshot.round_
        self._is_pending = False
        self._hold(cast(Replay, self._replay).model)
        for entry in resumption.rounds:
            for name, metrics in entry.metrics.items():
                getattr(self._result, name)[entry.round_] = metrics
            self._notes.extend(entry.notes)
        self._entered = len(self._notes)
        self._mark = resumption.snapshot.history
        self._unsaved.extend(resumption.snapshot.rounds)
        if self._history is not None:
            self._history.rewind(self._done)
            self._history.hand_over.begin(self._done, self._path)
            self._restore_good_model(self._history.progress, resumption.snapshot)

    def _restore_good_model(self, progress: Progress, latest: Snapshot) -> None:
        """If the checkpoint's model has collapsed, take the last good one from the kept rounds."""
        good_rounds = [curve.good_round for curve in progress.watched_curves if curve.collapsed]
        kept = KeptRounds(self._path.parent)
        round_ = latest_by(kept.before(self._done), min(good_rounds, default=-1))
        if round_ is not None:
            with suppress(ConfigurationError):  # a damaged earlier round does not stop the run
                progress.good.offer(round_, model_in(earlier_snapshot(kept, round_, latest, "round")), round_, evaluated=True)
                progress.good.note_alarm(self._done)

    def _restore_metric_names(self, names: MetricNames) -> None:
        """Replay past evaluation metrics into ``names``, so that each charted series keeps its label after resuming."""
        for server_round in range(self._done + 1):
            names.label(self._result.evaluate_metrics_clientapp.get(server_round, {}), "nodes")
            names.label(self._result.evaluate_metrics_serverapp.get(server_round, {}), "server")

    def _outer(self, model: ArrayRecord) -> dict[str, object]:
        """Name the records outside the app's variables that a checkpoint holds."""
        app_state = self._options.app_state
        return {"model": model, "app": app_state, **{f"app.{name}": record for name, record in app_state.items()}}

    def _restore_app(self, replay: Replay) -> None:
        """Set ``app_state`` and the app's variables as the checkpoint has them."""
        app_state = self._options.app_state
        app_state.clear()
        app_state.update(copy.deepcopy(dict(replay.snapshot.records["app"].items())))
        state = replay.snapshot.records.get("variables", RecordDict())
        outer = self._outer(replay.model)
        links = self._variables.restore(state, outer, replaced=self._accepted, dispensable=self._options.accept)
        if "dtype" not in self._accepted:
            replay.model = links.get("model", replay.model)
        app_state.update({name: links[f"app.{name}"] for name in app_state if f"app.{name}" in links})

    # -- the calls of a round ------------------------------------------------------------------------------------------------

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid, *args: Any, **options: Any
    ) -> Iterable[Message]:
        """End the last round, and return the strategy's messages for this one."""
        self._enter_call({"train_config": config})
        if server_round != self._number:  # else the loop tries a round again
            self._number = server_round
            self._begin_round()
        if self._replay is not None:
            self._rewind(self._replay)
            return []
        self._is_pending = False
        sample = functools.partial(self._called.configure_train, server_round, arrays, config, grid, *args, **options)
        with sampling_from(self._sampler):
            if self._exclusion and self._history is None and not self._checked:
                core = layers_of(self._strategy)[-1]
                need = MinimumNodes(type(core).__name__, functools.partial(check_nodes, core))
                messages = ask_remaining(sample, [need], grid, self._exclusion)
                self._checked = bool(messages)
            else:
                messages = list(sample())
        self._note_nodes(grid)
        return self._admitted(messages, grid)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message], *args: Any, **options: Any
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Return the strategy's model and metrics, once the spent privacy is on disk."""
        if self._replay is not None:
            replayed_metrics = self._leave_call("train_metrics_clientapp")
            aggregate = self._replay.aggregate(self._round)
            if self._history is not None and self._round == self._done:
                self._history.progress.end_round(server_round, aggregate)
            return aggregate, replayed_metrics
        try:
            arrays, metrics = self._called.aggregate_train(server_round, replies, *args, **options)
        finally:
            cast(PrivacyLedger, self._ledger).save()
        self._is_pending = self._is_counted
        self._hold(arrays)
        self._aggregate = None if arrays is None else self._result.arrays
        return arrays, self._leave_call("train_metrics_clientapp", metrics)

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid, *args: Any, **options: Any
    ) -> Iterable[Message]:
        """Return the strategy's messages."""
        self._enter_call({"evaluate_config": config})
        if self._replay is not None:
            return []
        self._hold(arrays)
        with sampling_from(self._sampler):
            return self._admitted(self._called.configure_evaluate(server_round, arrays, config, grid, *args, **options), grid)

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message], *args: Any, **options: Any
    ) -> MetricRecord | None:
        """Return the strategy's metrics."""
        metrics = None if self.is_replaying else self._called.aggregate_evaluate(server_round, replies, *args, **options)
        return self._leave_call("evaluate_metrics_clientapp", metrics)

    def _evaluate(self, evaluate_fn: Callable[..., Any], /, *args: Any, **options: Any) -> MetricRecord | None:
        self._enter_call({})
        metrics = None
        if not self.is_replaying:
            self._hold(next((value for value in (*args, *options.values()) if isinstance(value, ArrayRecord)), None))
            metrics = evaluate_fn(*args, **options)
        return self._leave_call("evaluate_metrics_serverapp", metrics)

    def _hold(self, model: ArrayRecord | None) -> None:
        """Note the loop's model. The app's own loop may refill that record, and so may ``policy.keep_best``."""
        if model is not None and self._is_counted:
            self._model = model
            self._result.arrays = ArrayRecord(dict(model)) if self._has_own_loop else model

    def _enter_call(self, configs: Mapping[str, object]) -> None:
        """Follow the configs that the loop passes. What it has set up before its first call is no state."""
        self._variables.follow({name: config for name, config in configs.items() if isinstance(config, ConfigRecord)})
        if self._changed_before is not None:
            self._variables.begin_anew(besides=self._changed_before)
            self._changed_before = None
            if self._replay is not None:
                self._rewind(self._replay)

    def _leave_call(self, history: str, metrics: MetricRecord | None = None) -> MetricRecord | None:
        """Note a call's metrics in this ``history`` of the result, and return them; in a replayed round, the saved ones."""
        by_round: dict[int, MetricRecord] = getattr(self._result, history)
        if self._replay is not None:
            if self._round == self._done:
                self._rewind(self._replay)
            return by_round.get(self._round)
        if self._is_counted and isinstance(metrics, Mapping):
            with suppress(TypeError):  # the app's own loop may take other values than numbers
                by_round[self._round] = metrics if isinstance(metrics, MetricRecord) else MetricRecord(dict(metrics))
        if self._has_own_loop and self._is_pending:
            self._app_records = copy.deepcopy(self._records())
        return metrics

    def _rewind(self, replay: Replay) -> None:
        """Undo what the app's own loop has changed on its way to the checkpoint's round."""
        if not self._has_own_loop:
            return
        if any(is_overridden(layer, "state") for layer in layers_of(self._strategy)):
            with self._variables.disregarding():
                restore_strategy(self._strategy, copy.deepcopy(replay.snapshot.records["strategy"]))
            cast(PrivacyLedger, self._ledger).restore()
        self._restore_app(replay)

    @property
    def _has_stopped(self) -> bool:
        return self._history is not None and self._history.progress.stopped

    def _begin_round(self) -> None:
        self._end_round(is_last=self._has_stopped)
        if self._round >= self._done:
            self._replay = None
            self._is_counted = not self._has_stopped
        if self._is_counted:
            self._round += 1
        if self.is_replaying and self._round == self._done:
            LOG.info("The rounds up to %d come from the checkpoint", self._done)

    def _end_round(self, *, is_last: bool) -> None:
        """Queue the round's metrics and notes for the history file, and save it if that is due."""
        if not self._is_pending:
            return
        self._is_pending = False
        metrics = {name: of[self._round] for name in HISTORIES if self._round in (of := getattr(self._result, name))}
        self._unsaved.append(Entry(self._round, metrics, tuple(self._notes[self._entered :])))
        self._entered = len(self._notes)
        if is_last or self._round % self._options.every == 0:
            self._save(self._round)
        self._app_records = {}
        self._aggregate = None

    def _admitted(self, messages: Iterable[Message], grid: Grid) -> list[Message]:
        if self._history is not None:  # this package's strategies apply the exclusion themselves
            return list(messages)
        self._exclusion.resolve(grid)
        return self._exclusion.admitted(messages)

    def _note_nodes(self, grid: Grid) -> None:
        """Learn the connected nodes. With ``keep``, new ones are saved at once, as a printed command may name them."""
        self._exclusion.learn(grid)
        if self._options.keep and self._exclusion.sites.aliases != self._rollback.known:
            self._amend(self._rollback.knowing(self._exclusion.sites))

    def _records(self) -> dict[str, RecordDict]:
        return {
            "strategy": stateful(self._strategy).state(),
            "app": self._options.app_state,
            "variables": self._variables.state(self._outer(self._model)),
        }

    def _save(self, server_round: int) -> None:
        kept = KeptRounds(self._path.parent)
        spared = [0] if self._has_own_loop else []  # a resumed loop gets the initial model again
        # The history first: until a snapshot names the new lines, they are not part of the run.
        try:
            mark = append_history(self._path.with_name(HISTORY_FILE), self._mark, self._unsaved)
            if self._saved is not None and (self._options.keep or self._saved in spared):
                link_file(self._path, kept.path(self._saved))
        except OSError as error:
            folder = str(self._path.parent)
            raise ConfigurationError(f"checkpoint must be a writable folder, got {folder!r}: {error.strerror}") from error
        records = {"model": RecordDict({"arrays": self._result.arrays}), **(self._app_records or self._records())}
        if self._aggregate is not None and self._aggregate != self._result.arrays:
            records["model"][AGGREGATE] = self._aggregate
        self._rollback = self._rollback.knowing(self._exclusion.sites).model_copy(update={"abandoned": None})
        records |= self._rollback.records()
        nodes = self._engine.node_states() if isinstance(self._engine, KeepsNodeStates) else {}
        random = sampler_state(self._sampler)
        name = name_of(self._strategy)
        snapshot = Snapshot(
            server_round,
            self._options.run,
            name,
            random,
            records,
            nodes,
            mark,
            settings=self._options.settings,
            experiment=self._experiment,
        )
        write_snapshot(self._path, snapshot)
        self._mark = mark
        self._unsaved.clear()
        self._saved = server_round
        if self._history is not None:
            self._history.hand_over.checkpoint = self._path
        if self._options.keep:
            good_rounds = self._history.good_rounds(self._options.keep // 2) if self._history else []
            kept.thin(server_round, self._options.keep, [*self._rollback.promised, *good_rounds], spared)


def _argument_of(kind: type, name: str, named: Mapping[str, Any]) -> str:
    """Return the name of the argument of a ``start`` that Flower calls ``name``, or else of the first of this class."""
    names = [name] if name in named else [key for key, value in named.items() if isinstance(value, kind)]
    if not names:
        raise ConfigurationError(f"start() must get its {name} as an argument under Checkpointed, got only {list(named)}")
    return names[0]
