"""`HandOver`, which gives the app the model of a run that fails."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from flwr.app import ArrayRecord
from flwr.serverapp.strategy import Result

from flwr_robustcomp._internal.files import PRIVATE_FOLDER
from flwr_robustcomp.errors import ConfigurationError, QuorumError
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.callers import local_of
from flwr_robustcomp.wire.flower.supernode import flower_home
from flwr_robustcomp.wire.npy import write_npz

Conclude = Callable[[Result], Result]
"""Puts the best model into a result, if the policy keeps one."""


@dataclass
class Run:
    """A ``start`` in progress. Its caller stores the ``result``, which an override may give any type."""

    result: Any = None


class HandOver:
    """Gives an exception that ends the run a ``result``, and saves its model unless a checkpoint holds that.

    Attributes
    ----------
    model : ArrayRecord or None
        The latest model that the loop of rounds has passed to the strategy. It has any privacy noise.
    trained_round : int
        The latest round that gave a model; 0 if none has.
    checkpoint : Path or None
        The file that holds that round.
    only_measures : bool
        True for a simulation, which can be repeated, and whose product is its records. Its model is not saved.
    """

    def __init__(self) -> None:
        self.model: ArrayRecord | None = None
        self.trained_round = 0
        self.checkpoint: Path | None = None
        self.only_measures = False
        self._aggregated_round = 0
        self._starts = 0  # contexts of `running` in progress

    def __getstate__(self) -> dict[str, Any]:
        """Return the state for pickling, without what belongs to a run in progress."""
        return vars(self) | {"model": None, "_starts": 0}

    @property
    def is_running(self) -> bool:
        """Whether a ``start`` is in progress."""
        return self._starts > 0

    def begin(self, after_round: int = 0, checkpoint: Path | None = None) -> None:
        """Begin a run, or go on from a checkpoint."""
        self.trained_round = self._aggregated_round = after_round
        self.checkpoint = checkpoint

    def note_round(self, server_round: int) -> None:
        """Note that a round has given a model. It counts once the loop passes that model back."""
        self._aggregated_round = server_round

    @contextmanager
    def step(self, conclude: Conclude, model: ArrayRecord | None = None) -> Iterator[None]:
        """Guard one call of the strategy. That also serves the old API, and loops that this package does not run."""
        if model is not None:
            self.model = model
            if self._aggregated_round != self.trained_round:
                self.begin(self._aggregated_round)
        try:
            yield
        except Exception as error:
            self._attach(error, Result(), conclude)
            raise

    @contextmanager
    def running(self, conclude: Conclude, so_far: Result | None = None) -> Iterator[Run]:
        """Guard a whole ``start``. ``so_far`` is a result that fills as the rounds go."""
        run = Run()
        try:
            self._starts += 1
            try:
                yield run
            finally:
                self._starts -= 1
        except Exception as error:
            result = so_far or run.result
            self._attach(error, result if isinstance(result, Result) else local_of(error, Result) or Result(), conclude)
            raise

    def _attach(self, error: Exception, result: Result, conclude: Conclude) -> None:
        if not isinstance(vars(error).get("result", result), Result):  # the exception's class uses that name
            return
        result.arrays = result.arrays or self.model or ArrayRecord()
        vars(error)["result"] = result
        if self._starts or "model_file" in vars(error):  # an outer start knows more, or this one has been here
            return
        conclude(result)
        if not self.only_measures and self.trained_round and result.arrays:
            _add_note(error, self._keep(error, result))

    def _keep(self, error: Exception, result: Result) -> str:
        """See to it that a file holds the result's model; return a sentence that names it."""
        subject = f"The model of round {getattr(result, 'best_round', None) or self.trained_round}"
        vars(error)["model_file"] = None
        if self.checkpoint is not None:
            return f"{subject} is in this exception's result, and in the checkpoint {self.checkpoint.absolute()}"
        try:
            path = _save(result.arrays)
        except OSError as failure:
            return f"{subject} is only in this exception's result, because it could not be saved: {failure}"
        vars(error)["model_file"] = path
        return f"{subject} is in this exception's result, and in {path.absolute()}"


def _add_note(error: Exception, note: str) -> None:
    LOG.warning("%s", note)
    if type(error) in (QuorumError, ConfigurationError):
        error.args = (f"{error}. {note}",)
    else:
        error.add_note(note)


def _save(model: ArrayRecord) -> Path:
    """Write a model into a new file that only its owner can read, and that ``numpy.load`` opens."""
    folder = flower_home() / "robustcomp-models"
    folder.mkdir(PRIVATE_FOLDER, parents=True, exist_ok=True)
    descriptor, name = tempfile.mkstemp(".npz", time.strftime("%Y-%m-%d-%H%M%S-"), folder)
    try:
        with open(descriptor, "wb") as file:
            write_npz(model, file)
    except OSError:
        Path(name).unlink()
        raise
    return Path(name)
