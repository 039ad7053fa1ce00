"""`Checkpointed`, the strategy wrapper that saves and resumes a run."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.checkpoints.app_variables import AppVariables
from flwr_robustcomp.checkpoints.experiment import settings_of
from flwr_robustcomp.checkpoints.run import CheckpointedRun, Options
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.strategies.flower.stateful import stateful
from flwr_robustcomp.wire.flower import LOG

_SECOND = ("path", "run", "every", "keep", "accept", "app_state", "note", "notes")
"""The attributes of `Checkpointed` that give way to the strategy's of the same name."""


class Checkpointed(Strategy):
    """Wrap a strategy to save checkpoints after its rounds, and to resume from the last one if it exists.

    Parameters
    ----------
    strategy : Strategy
        A strategy of this package, FedAvg or a subclass, a wrapper with one as ``strategy``, or any with ``state()``
        and ``restore()``.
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
    exist when ``start`` is called. A strategy with ``state()`` and ``restore(state)`` saves its attributes itself. Objects
    that several of them share stay shared. Globals, closures and class attributes are not saved; use ``app_state``.

    The strategy's attributes and methods can be read and assigned through this object, and come before its own.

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

    _counts_replies = True  # whether simulated nodes spend privacy again in a round that is repeated
    _compares_settings = True  # whether ``run`` alone does not tell one run from another
    _app_variables: AppVariables | None = None  # from the first `start` on
    _checkpointed_run: CheckpointedRun | None = None  # while `start` runs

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
        self.path = user_path(folder) / CHECKPOINT_FILE
        self.run = run
        self.every = every
        self.keep = keep
        self.accept = tuple(accept)
        self.app_state = RecordDict() if app_state is None else app_state
        self._resolved_settings = settings_of(strategy) | {"app": json.loads(json.dumps(dict(settings or {}), default=str))}
        self._checkpoint_notes: list[Any] = []
        self.strategy = strategy  # from here on, assignments reach it

    def __getattribute__(self, name: str) -> Any:
        """Let no public attribute hide the strategy's."""
        if name in _SECOND and hasattr(self.strategy, name):
            return getattr(self.strategy, name)
        return super().__getattribute__(name)

    def __getattr__(self, name: str) -> Any:
        """Look an unknown attribute up on the strategy."""
        if name.startswith("__") or "strategy" not in vars(self):  # copying and unpickling query an empty object
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self.strategy, name)

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute on the object from which it is read."""
        strategy = vars(self).get("strategy")
        is_ours = name in vars(self) or hasattr(type(self), name)
        if strategy is None or (is_ours and not (name in _SECOND and hasattr(strategy, name))):
            super().__setattr__(name, value)
        else:
            setattr(strategy, name, value)

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for pickling, without what holds only in this process."""
        return {name: value for name, value in vars(self).items() if name not in ("_app_variables", "_checkpointed_run")}

    def start(self, *args: Any, **options: Any) -> Result:
        """Run the strategy's ``start`` with these arguments, and resume from the folder's checkpoint if there is one.

        A resumed loop passes through the saved rounds without training, and gets their metrics from the checkpoint. So the
        `Result` includes them. It holds the latest model even if no round changed it. The last round is always saved, also if
        ``should_stop`` (needs Flower 1.43) ends the run.

        Raises
        ------
        ConfigurationError
            If the checkpoint is damaged, belongs to another run, strategy, model or settings, or is past ``num_rounds``; no
            file is changed then. Also if the folder is locked or not writable, if too few nodes remain without those that are
            left out, or if Flower lacks ``should_stop``.
        """
        given = vars(self)
        chosen = Options(
            **{name: given[name] for name in ("path", "run", "every", "keep", "accept", "app_state")},
            settings=self._resolved_settings,
            counts_replies=self._counts_replies,
            compares_settings=self._compares_settings,
        )
        if self._app_variables is None:
            self._app_variables = AppVariables(self.strategy)
        self._checkpointed_run = CheckpointedRun(self.strategy, chosen, self._app_variables, self._checkpoint_notes)
        try:
            return self._checkpointed_run.start(self, args, options)
        finally:
            self._checkpointed_run = None

    def note(self, value: Any) -> None:
        """Save a JSON value with the current round, from ``evaluate_fn``; `ConfigurationError` if it is not serialisable.

        A note is written once, whereas a growing list in ``app_state`` is rewritten by every checkpoint.
        """
        if self._checkpointed_run is not None and self._checkpointed_run.is_replaying:
            return  # the checkpoint has it
        try:
            self._checkpoint_notes.append(json.loads(json.dumps(value)))
        except (TypeError, ValueError, RecursionError) as error:
            raise ConfigurationError(f"note must be a JSON value, got a {type(value).__name__}: {error}") from error

    @property
    def notes(self) -> list[Any]:
        """All values passed to `note`, including those from before the checkpoint."""
        return list(self._checkpoint_notes)

    def summary(self) -> None:
        """Log the checkpoint's path and the wrapped strategy's configuration."""
        LOG.info("\t├──> Checkpoint: %s, every %d rounds", vars(self)["path"].absolute(), vars(self)["every"])
        self.strategy.summary()

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid, *args: Any, **options: Any
    ) -> Iterable[Message]:
        """Save the last round if that is due, and delegate to the strategy; `ConfigurationError` outside `start`."""
        return self._started_run().configure_train(server_round, arrays, config, grid, *args, **options)

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message], *args: Any, **options: Any
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Delegate to the strategy. Spent privacy is on disk before the model is returned."""
        return self._started_run().aggregate_train(server_round, replies, *args, **options)

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid, *args: Any, **options: Any
    ) -> Iterable[Message]:
        """Delegate to the strategy."""
        return self._started_run().configure_evaluate(server_round, arrays, config, grid, *args, **options)

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message], *args: Any, **options: Any
    ) -> MetricRecord | None:
        """Delegate to the strategy."""
        return self._started_run().aggregate_evaluate(server_round, replies, *args, **options)

    def _started_run(self) -> CheckpointedRun:
        if self._checkpointed_run is None:  # the state of whoever runs the rounds, such as spent privacy, would be lost
            raise ConfigurationError(
                "Checkpointed must start the run, or nothing is saved: write Checkpointed(Wrapper(strategy), folder).start(), "
                "and put a loop of your own into your strategy's start()"
            )
        return self._checkpointed_run
