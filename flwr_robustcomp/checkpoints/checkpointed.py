"""`Checkpointed`, the strategy wrapper that saves and resumes a run."""

from __future__ import annotations

import functools
import itertools
import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any, cast

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.checkpoints.app_variables import AppVariables
from flwr_robustcomp.checkpoints.experiment import STRUCTURE, Experiment, differing, experiment_of, refusal
from flwr_robustcomp.checkpoints.history import HISTORIES, HISTORY_FILE, Entry, Mark, append_history
from flwr_robustcomp.checkpoints.kept import KeptRounds, latest_by, link_file, most_promised
from flwr_robustcomp.checkpoints.lock import locked
from flwr_robustcomp.checkpoints.notices import seen_from
from flwr_robustcomp.checkpoints.recovery import command_line
from flwr_robustcomp.checkpoints.resumption import KeepsNodeStates, Resumption, find_resumption, name_of
from flwr_robustcomp.checkpoints.rollback import Rollback, amend, tidy_up
from flwr_robustcomp.checkpoints.settings import changes_since, settings_of
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE, Snapshot, write_snapshot
from flwr_robustcomp.checkpoints.spending import PrivacyLedger, open_ledger
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.randomness import Sampler, detach_sampler, restored_sampler, sampler_state, sampling_from, secret_seed
from flwr_robustcomp.strategies.flower.builtin import check_nodes, is_user_code, layers_of
from flwr_robustcomp.strategies.flower.private import PRIVATE, accountant_of
from flwr_robustcomp.strategies.flower.stateful import has_foreign_moments, stateful
from flwr_robustcomp.strategies.monitoring.history import RunHistory
from flwr_robustcomp.strategies.nodes.directory import Exclusion
from flwr_robustcomp.strategies.nodes.sampling import MinimumNodes, ask_remaining
from flwr_robustcomp.strategies.nodes.trainings import training_on
from flwr_robustcomp.strategies.observer import MetricNames
from flwr_robustcomp.strategies.protected import server_of
from flwr_robustcomp.strategies.report import RolledBack, RunId
from flwr_robustcomp.strategies.server.packed_strategy import PackedStrategy
from flwr_robustcomp.wire.flower import LOG, start_options
from flwr_robustcomp.wire.flower.grids import grids_in, has_superlink

__all__ = ["Checkpointed", "KeepsNodeStates"]


class Checkpointed(Strategy):
    """Wrap a strategy to save checkpoints after its rounds, and to resume from the last one if it exists.

    Parameters
    ----------
    strategy : Strategy
        A strategy of this package, FedAvg or a subclass, or any with ``state()`` and ``restore()``.
    folder : str or Path
        The checkpoint's folder; created if missing.
    run : str
        Identifies the run, for example by a hash of its configuration. `start` refuses another run's folder.
    every : int
        Rounds between checkpoints. The last round is always saved.
    app_state : RecordDict, optional
        The ServerApp's state, such as `Context.state`; saved too, and restored in place.
    settings : mapping, optional
        Further settings of the app, which a start must share to resume. `configured_strategy` adds its run config.
    keep : int
        How many earlier checkpoints to keep for `roll_back`: those that printed commands name, the last good round,
        those before findings, and others at growing distances. Each is as large as the latest, and one more exists while that
        is replaced.
    accept : collection of str
        The settings that may differ from the checkpoint's, named as in the error that refuses them.

    Raises
    ------
    ConfigurationError
        At construction for a bad parameter or a strategy whose state is not known.

    Notes
    -----
    A checkpoint holds the model, the round, the strategy's state, the node sampler and the metric histories. In this package's
    simulations it also holds the nodes' states; deployed nodes store their own (docs/reference/operations.md#checkpoints). It
    is written after the server's evaluation, so a crash before then repeats the round.

    The global random generators are never saved, because privacy noise must not repeat. Python's is reseeded at every start,
    and NumPy's and torch's on resuming. ``strategy.reports`` is not saved either.

    The attributes of your strategy and the entries of its configs that change during the run are saved: numbers, texts, paths,
    arrays, tensors, Flower's records, containers of these, and objects that have ``state_dict`` or are of your own classes.
    Resuming is refused if any other has changed, such as a random generator or an iterator. An object with ``state_dict`` must
    exist when ``start`` is called. A strategy with ``state()`` and ``restore(state)`` saves its attributes itself. Globals,
    closures and class attributes are not saved; use ``app_state``.

    ``checkpoint.npz`` has the latest arrays and a ``manifest.json``, and no pickles. ``checkpoint.jsonl`` has the history, and
    grows at each save. ``checkpoint.lock`` keeps a second run out, and is harmless after a crash. A file system without locks
    gets a warning. ``privacy-spent.json`` has what a privacy accountant and the simulated nodes' `LocalPrivacy` have spent. It
    is written in every round, before the model is handed on, and never goes back.

    Examples
    --------
    >>> from flwr_robustcomp import Checkpointed, L1Sign, NormThreshold
    >>> strategy = Checkpointed(NormThreshold(compressor=L1Sign()), "checkpoints", every=5)
    >>> strategy.path.name
    'checkpoint.npz'
    """

    _sampler: Sampler | None  # None until `start`
    _saved: int | None = None  # the round of the checkpoint on disk
    _exclusion = Exclusion()
    _rollback = Rollback()  # as in the checkpoint on disk
    _ledger: PrivacyLedger | None = None  # while `start` runs
    _checked = False  # whether enough nodes were found to remain for one of Flower's strategies
    _counts_replies = True  # whether simulated nodes spend privacy again in a round that is repeated
    _compares_settings = True  # whether ``run`` alone does not tell one run from another
    _variables: AppVariables | None = None  # from the first `start` on

    def __init__(
        self,
        strategy: Strategy,
        folder: str | Path,
        *,
        run: str = "",
        every: int = 1,
        app_state: RecordDict | None = None,
        settings: Mapping[str, Any] | None = None,
        keep: int = 4,
        accept: Collection[str] = (),
    ) -> None:
        are_names = isinstance(accept, list | tuple | set | frozenset) and all(isinstance(name, str) for name in accept)
        require(are_names, "accept", accept, "a list of the names of settings")
        require(type(keep) is int and keep >= 0, "keep", keep, "an integer from 0")
        require(isinstance(strategy, Strategy), "strategy", strategy, "a Strategy")
        require(isinstance(every, int) and not isinstance(every, bool) and every >= 1, "every", every, "an integer from 1")
        stateful(strategy).state()
        self.strategy = strategy
        self.path = user_path(folder) / CHECKPOINT_FILE
        self.run = run
        self.every = every
        self.keep = keep
        self.accept = tuple(accept)
        self.app_state = RecordDict() if app_state is None else app_state
        self._settings = settings_of(strategy) | {"app": json.loads(json.dumps(dict(settings or {}), default=str))}
        self._begin(ArrayRecord())

    def start(
        self,
        grid: Grid,
        initial_arrays: ArrayRecord,
        num_rounds: int = 3,
        timeout: float = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_config: ConfigRecord | None = None,
        evaluate_fn: Callable[[int, ArrayRecord], MetricRecord | None] | None = None,
        should_stop: Callable[[int, Result], bool] | None = None,
    ) -> Result:
        """Run like Flower's `start`, and resume from the folder's checkpoint if there is one.

        The returned `Result` includes the rounds before the checkpoint, and holds the latest model even if no round changed it.
        ``should_stop`` (needs Flower 1.43) gets such a `Result` too. If it stops the run, a checkpoint is saved first.

        Raises
        ------
        ConfigurationError
            If the checkpoint is damaged, belongs to another run, strategy, model or settings, or is past ``num_rounds``; no
            file is changed then. Also if the folder is locked or not writable, if too few nodes remain without those that are
            left out, or if Flower lacks ``should_stop``.
        """
        engine = next((layer for layer in grids_in(grid) if isinstance(layer, KeepsNodeStates)), grid)
        more = start_options(None if should_stop is None else self._stops(engine, should_stop))
        train_config = ConfigRecord() if train_config is None else train_config
        evaluate_config = ConfigRecord() if evaluate_config is None else evaluate_config
        configs = {"train_config": train_config, "evaluate_config": evaluate_config}
        with locked(self.path.parent, wait=has_superlink(grid)), self._opened_ledger(engine) as ledger:
            resumption = find_resumption(self.path, run=self.run, initial=initial_arrays, num_rounds=num_rounds)
            rollback = Rollback() if resumption is None else Rollback.of(resumption.snapshot, self.path)
            self._describe(initial_arrays, num_rounds, configs)
            changed = [] if resumption is None else self._changes_from(resumption.snapshot)
            if changed and resumption is not None and resumption.snapshot.round_ == 0 and not rollback.branch:
                resumption, rollback = None, Rollback()  # that start failed before it had trained anything
            if resumption is not None:
                resumption = self._resume(resumption, changed, engine, initial_arrays, num_rounds)
            ledger.restore()
            self._begin(initial_arrays)
            self._sampler = detach_sampler() if resumption is None else restored_sampler(resumption.snapshot.random)
            if resumption is not None:
                self._go_on(resumption)
                tidy_up(self.path.parent, self._done, rollback)
            self._follow(rollback, engine)
            streaming = grid
            for layer in layers_of(self.strategy):
                if isinstance(server := server_of(layer), PackedStrategy):
                    server.note_first_model(self._result.arrays)
                    streaming = server.begin(grid, timeout, whole=layer is not self.strategy)
                    evaluate_fn = server.observed(evaluate_fn)
                    self._restore_metric_names(server.history.metric_names)
                if is_user_code(layer.start):
                    LOG.warning("Checkpointed runs the rounds itself: %s.start is not called", type(layer).__name__)
            if not (left := num_rounds - self._done):
                LOG.warning(
                    "All %d rounds are done already, and nothing is trained: give more rounds, or another folder than %s",
                    num_rounds,
                    self.path.parent.absolute(),
                )
            hook = self._hook(engine, num_rounds, evaluate_fn, evaluated=resumption is not None)
            rounds = functools.partial(
                super().start, streaming, self._result.arrays, left, timeout, train_config, evaluate_config, hook, **more
            )
            history = self._history
            if history is None:
                rounds()
                return self._result
            metrics = self._result.evaluate_metrics_serverapp.get(self._done)
            if metrics:  # in case the policy has only now begun to keep the best model
                history.progress.hear_server(self._done, metrics, self._result.arrays)
            history.monitor.way_back = functools.partial(self._way_back, grid) if self.keep else None
            try:
                with history.running(num_rounds, self._result, after_round=self._done):
                    rounds()
            finally:
                history.monitor.way_back = None
                history.run = None
        return history.conclude(self._result)

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for pickling, without the variables' fingerprints, which hold only in this process."""
        return {name: value for name, value in vars(self).items() if name != "_variables"}

    def _describe(self, initial: ArrayRecord, num_rounds: int, configs: Mapping[str, ConfigRecord]) -> None:
        """Note the settings of this start, and begin to follow the app's variables."""
        if self._variables is None:
            self._variables = AppVariables(self.strategy, configs)
        self._variables.follow(configs)
        tables = {"run_config": self._run_config or {}, "settings": self._settings["app"], **configs}
        self._experiment: Experiment = experiment_of(self.strategy, initial, num_rounds, tables, self.path.parent)

    @property
    def _run_config(self) -> Mapping[str, Any] | None:
        return None if self._history is None else self._history.run_config

    def _resume(
        self, resumption: Resumption, changed: Collection[str], grid: Grid, initial: ArrayRecord, num_rounds: int
    ) -> Resumption:
        """Put a checkpoint's state in place if the ``changed`` settings are accepted; return it as the strategy took it."""
        snapshot = resumption.snapshot
        if not set(changed).issubset(self.accept):
            raise refusal(changed, snapshot.experiment, self._experiment, self.path.parent)
        resumption = resumption.fitted(self.strategy, initial, [name for name in changed if name in STRUCTURE])
        variables = cast(AppVariables, self._variables)
        variables.restore(snapshot.records.get("variables", RecordDict()), replaced=changed, dispensable=self.accept)
        with variables.disregarding():
            resumption.put_in_place(self.strategy, grid, self.app_state)
        self._settings |= settings_of(self.strategy)  # the user may have assigned attributes since the construction
        changes = changes_since(snapshot.settings, self._settings)
        has_stopped = self._history is not None and self._history.progress.stopped
        is_finished = snapshot.round_ == num_rounds or has_stopped
        chosen = {name for name in changes if not name.startswith(snapshot.changed_defaults)}
        if is_finished and self._compares_settings and not changed and not chosen.issubset(self.accept):
            longer = "a larger policy.stop_after" if has_stopped else "more rounds"
            raise ConfigurationError(
                f"{str(self.path.parent)!r} holds a finished run, where {', '.join(changes.values())}: give a new run its own "
                f"folder, or {longer}, or pass accept={list(changes)!r} to Checkpointed to get that run's model"
            )
        LOG.info("Going on after round %d of %s; Flower counts the rounds that are left from 1", snapshot.round_, self.path)
        if self._compares_settings and not snapshot.experiment:
            LOG.warning("The checkpoint does not record the app's strategy and settings: the current ones count from now on")
        if changes or changed:
            shown = dict(zip(changed, changed, strict=True)) | changes
            LOG.warning("The run resumes with other settings than its checkpoint's: %s", ", ".join(shown.values()))
        return resumption

    def _changes_from(self, snapshot: Snapshot) -> list[str]:
        """Return the names of the settings in which this start differs from a checkpoint's run."""
        stored = snapshot.experiment
        if not self._compares_settings:
            return []
        if not stored:
            return ["strategy"] if has_foreign_moments(self.strategy, snapshot.records["strategy"]) else []
        if self._run_config is None:  # as in a strategy that was pickled
            self._experiment |= {name: value for name, value in stored.items() if name.startswith("run_config.")}
        # What the run itself has added to a config or changed in these objects is state, and no setting.
        moved = cast(AppVariables, self._variables).changed()
        for name in AppVariables.names_in(snapshot.records.get("variables", RecordDict())):
            if name not in stored:
                self._experiment.pop(name, None)
            elif name in moved:
                self._experiment[name] = stored[name]
        return differing(stored, self._experiment)

    @contextmanager
    def _opened_ledger(self, grid: Grid) -> Iterator[PrivacyLedger]:
        nodes = grid if isinstance(grid, KeepsNodeStates) and self._counts_replies else None
        with open_ledger(self.path.parent, accountant_of(self.strategy), nodes) as ledger:
            self._ledger = ledger
            try:
                yield ledger
            finally:
                self._ledger = None

    @property
    def _history(self) -> RunHistory | None:
        """The history of this package's strategy; None around one of Flower's."""
        servers = map(server_of, layers_of(self.strategy))
        return next((server.history for server in servers if isinstance(server, PackedStrategy)), None)

    def _follow(self, rollback: Rollback, grid: Grid) -> None:
        """Leave out the nodes that `roll_back` has named, and pass on that the run went back."""
        if not rollback.identity:
            former = None if self._saved is None else ""
            rollback = rollback.model_copy(update={"identity": f"{secret_seed():x}", "former_identity": former})
        folders = [] if self._history is None else self._history.observer.record_folders()
        self._rollback = rollback.model_copy(update={"record_folders": seen_from(self.path.parent, folders)})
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
        layers = layers_of(self.strategy)
        outside = itertools.takewhile(lambda layer: not isinstance(server_of(layer), PackedStrategy), layers)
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
        saved = [*KeptRounds(self.path.parent).before(self._saved), self._saved]
        promised = [round_ for round_ in saved if round_ in self._rollback.promised]
        has_room = len(promised) < most_promised(self.keep, alarm=alarm)
        to = latest_by(saved if has_room else promised, good_round)
        if to is None:
            return None
        sites = self._exclusion.sites
        rollback = self._rollback.knowing(sites)
        self._amend(rollback if to in promised else rollback.model_copy(update={"promised": (*promised, to)}))
        return command_line(self.path.parent, to, map(sites.word_for, sorted(nodes))) if goes_on else None

    def _amend(self, rollback: Rollback) -> None:
        """Save at once what a printed command relies on, since the run may stop before its next checkpoint."""
        if rollback != self._rollback:
            amend(self.path, rollback)
            self._rollback = rollback

    def _goes_on_without(self, keys: Collection[int | str], grid: Grid) -> bool:
        """Whether the run could train on if it left out these nodes too."""
        sample = cast("RunHistory", self._history).sampling.last_sample
        if not keys or sample is None:
            return True
        shortage = sample.shortage(self._exclusion.extended(keys), list(grid.get_node_ids()))
        return shortage is None and not self._noise_needs_all

    def note(self, value: Any) -> None:
        """Save a JSON value with the current round, from ``evaluate_fn``; `ConfigurationError` if it is not serialisable.

        A note is written once, whereas a growing list in ``app_state`` is rewritten by every checkpoint.
        """
        try:
            self._notes.append(json.loads(json.dumps(value)))
        except (TypeError, ValueError, RecursionError) as error:
            raise ConfigurationError(f"note must be a JSON value, got a {type(value).__name__}: {error}") from error

    @property
    def notes(self) -> list[Any]:
        """All values passed to `note`, including those from before the checkpoint."""
        return list(self._notes)

    def summary(self) -> None:
        """Log the checkpoint's path and the wrapped strategy's configuration."""
        LOG.info("\t├──> Checkpoint: %s, every %d rounds", self.path.absolute(), self.every)
        self.strategy.summary()

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Delegate to the strategy, with the round number offset by the rounds before the checkpoint."""
        if self._sampler is None and server_round == 1:
            LOG.warning("No checkpoints are written, because Checkpointed.start does not run: make it the outermost wrapper")
        sample = functools.partial(self.strategy.configure_train, self._done + server_round, arrays, config, grid)
        with self._sampling():
            if self._exclusion and self._history is None and not self._checked:
                core = layers_of(self.strategy)[-1]
                need = MinimumNodes(type(core).__name__, functools.partial(check_nodes, core))
                messages = ask_remaining(sample, [need], grid, self._exclusion)
                self._checked = bool(messages)
            else:
                messages = list(sample())
        self._note_nodes(grid)
        return self._admitted(messages, grid)

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Let the strategy aggregate; remember its metrics. Spent privacy is on disk before the model is returned."""
        try:
            arrays, metrics = self.strategy.aggregate_train(self._done + server_round, replies)
        finally:
            if self._ledger is not None:
                self._ledger.save()
        if arrays is not None:
            self._result.arrays = arrays
        if metrics is not None:
            self._result.train_metrics_clientapp[self._done + server_round] = metrics
        return arrays, metrics

    def configure_evaluate(self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid) -> Iterable[Message]:
        """Delegate to the strategy, with the round number offset by the rounds before the checkpoint."""
        with self._sampling():
            return self._admitted(self.strategy.configure_evaluate(self._done + server_round, arrays, config, grid), grid)

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        """Let the strategy aggregate; remember its metrics."""
        metrics = self.strategy.aggregate_evaluate(self._done + server_round, replies)
        if metrics is not None:
            self._result.evaluate_metrics_clientapp[self._done + server_round] = metrics
        return metrics

    def _admitted(self, messages: Iterable[Message], grid: Grid) -> list[Message]:
        if self._history is not None:  # this package's strategies apply the exclusion themselves
            return list(messages)
        self._exclusion.resolve(grid)
        return self._exclusion.admitted(messages)

    def _note_nodes(self, grid: Grid) -> None:
        """Learn the connected nodes. With ``keep``, new ones are saved at once, as a printed command may name them."""
        if self._saved is None:  # `start` does not run
            return
        self._exclusion.learn(grid)
        if self.keep and self._exclusion.sites.aliases != self._rollback.known:
            self._amend(self._rollback.knowing(self._exclusion.sites))

    def _sampling(self) -> AbstractContextManager[None]:
        return nullcontext() if self._sampler is None else sampling_from(self._sampler)

    def _begin(self, initial_arrays: ArrayRecord) -> None:
        """Reset the state of any earlier `start` call."""
        self._done = 0
        self._saved = None
        self._sampler = None
        self._result = Result(arrays=initial_arrays)
        self._notes: list[Any] = []
        self._entered = 0  # number of notes already in history entries
        self._unsaved: list[Entry] = []
        self._mark = Mark()

    def _go_on(self, resumption: Resumption) -> None:
        """Load the round count, model, metrics and notes from a checkpoint."""
        self._done = self._saved = resumption.snapshot.round_
        self._result.arrays = resumption.model
        for entry in resumption.rounds:
            for name, metrics in entry.metrics.items():
                getattr(self._result, name)[entry.round_] = metrics
            self._notes.extend(entry.notes)
        self._entered = len(self._notes)
        self._mark = resumption.snapshot.history
        self._unsaved.extend(resumption.snapshot.rounds)
        if self._history is not None:
            self._history.rewind(self._done)
            self._history.hand_over.begin(self._done, self.path)

    def _restore_metric_names(self, names: MetricNames) -> None:
        """Replay past evaluation metrics into ``names``, so that each charted series keeps its label after resuming."""
        for server_round in range(self._done + 1):
            names.label(self._result.evaluate_metrics_clientapp.get(server_round, {}), "nodes")
            names.label(self._result.evaluate_metrics_serverapp.get(server_round, {}), "server")

    def _hook(
        self,
        grid: Grid,
        num_rounds: int,
        evaluate_fn: Callable[[int, ArrayRecord], MetricRecord | None] | None,
        evaluated: bool,
    ) -> Callable[[int, ArrayRecord], MetricRecord | None]:
        """Wrap ``evaluate_fn`` to also write checkpoints when due. ``evaluated`` skips the initial evaluation, for resuming."""

        def end_round(counted: int, arrays: ArrayRecord) -> MetricRecord | None:
            server_round = self._done + counted
            if counted == 0 and evaluated:
                return None  # the round of the checkpoint has had its evaluation
            metrics = evaluate_fn(server_round, arrays) if evaluate_fn else None
            if metrics is not None:
                self._result.evaluate_metrics_serverapp[server_round] = metrics
            self._result.arrays = arrays
            self._enter(server_round)
            stopped = self._history is not None and self._history.progress.stopped
            if server_round % self.every == 0 or server_round == num_rounds or stopped:
                self._save(server_round, grid)
            return metrics

        return end_round

    def _stops(self, grid: Grid, should_stop: Callable[[int, Result], bool]) -> Callable[[int, Result], bool]:
        """Wrap ``should_stop`` so that it sees the whole run, and a checkpoint is written before stopping."""

        def stop(counted: int, _: Result) -> bool:
            server_round = self._done + counted
            if not should_stop(server_round, self._result):
                return False
            if self._unsaved:
                self._save(server_round, grid)
            return True

        return stop

    def _enter(self, server_round: int) -> None:
        """Queue a round's metrics and `note` values, to be appended to the history file at the next checkpoint."""
        metrics = {name: of[server_round] for name in HISTORIES if server_round in (of := getattr(self._result, name))}
        self._unsaved.append(Entry(server_round, metrics, tuple(self._notes[self._entered :])))
        self._entered = len(self._notes)

    def _save(self, server_round: int, grid: Grid) -> None:
        kept = KeptRounds(self.path.parent)
        # The history first: until a snapshot names the new lines, they are not part of the run.
        try:
            mark = append_history(self.path.with_name(HISTORY_FILE), self._mark, self._unsaved)
            if self.keep and self._saved is not None:
                link_file(self.path, kept.path(self._saved))
        except OSError as error:
            folder = str(self.path.parent)
            raise ConfigurationError(f"checkpoint must be a writable folder, got {folder!r}: {error.strerror}") from error
        records = {
            "model": RecordDict({"arrays": self._result.arrays}),
            "strategy": stateful(self.strategy).state(),
            "app": self.app_state,
            "variables": cast(AppVariables, self._variables).state(),
        }
        self._rollback = self._rollback.knowing(self._exclusion.sites).model_copy(update={"abandoned": None})
        records |= self._rollback.records()
        nodes = grid.node_states() if isinstance(grid, KeepsNodeStates) else {}
        random = sampler_state(cast(Sampler, self._sampler))
        name = name_of(self.strategy)
        snapshot = Snapshot(
            server_round, self.run, name, random, records, nodes, mark, settings=self._settings, experiment=self._experiment
        )
        write_snapshot(self.path, snapshot)
        self._mark = mark
        self._unsaved.clear()
        self._saved = server_round
        if self._history is not None:
            self._history.hand_over.checkpoint = self.path
        if self.keep:
            good_rounds = self._history.good_rounds(self.keep // 2) if self._history else []
            kept.thin(server_round, self.keep, [*self._rollback.promised, *good_rounds])
