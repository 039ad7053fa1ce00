"""The observers that log named scalars to MLflow, Weights & Biases or TensorBoard."""

from __future__ import annotations

import re
import sys
from abc import abstractmethod
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.records.round_record import deployed_record
from flwr_robustcomp.observers.records.tensorboard import scalars, summary_writer
from flwr_robustcomp.strategies.observer import MetricNames, Metrics, Observer
from flwr_robustcomp.strategies.report import RoundReport

if TYPE_CHECKING:
    from wandb import Run


class Board(Observer):
    """Base class for observers that log each round as named scalars; a subclass only needs to implement `write`.

    Examples
    --------
    >>> from flwr_robustcomp import RoundReport
    >>> from flwr_robustcomp.observers import Board
    >>> class Printer(Board):
    ...     def write(self, server_round, numbers):
    ...         print(server_round, {name: numbers[name] for name in ("trimmed", "bytes")})
    >>> Printer()(RoundReport(4, kept=(7, 8), trimmed={9: 12.5}, bytes_received=4820))
    4 {'trimmed': 1, 'bytes': 4820}
    """

    @abstractmethod
    def write(self, server_round: int, numbers: Mapping[str, float]) -> None:
        """Log named scalars for a round; round 0 is the initial model.

        Called first with the training round's numbers, and then once for each evaluation.
        """

    def __call__(self, report: RoundReport) -> None:
        """Log a training round's statistics as named scalars."""
        self.write(report.round_, dict(scalars(deployed_record(report))))

    def evaluated(self, server_round: int, metrics: Metrics, seconds: float | None) -> None:
        """Log an evaluation's numeric metrics, and its duration if known."""
        numbers = {name: value for name, value in metrics.items() if isinstance(value, int | float)}
        if seconds is not None:
            numbers |= self._duration_names.label({"seconds/evaluation": seconds}, getattr(metrics, "source", "server"))
        self.write(server_round, numbers)

    @cached_property
    def _duration_names(self) -> MetricNames:
        return MetricNames()


class MLflow(Board):
    """Log a run to MLflow.

    Parameters
    ----------
    run_id : str, optional
        A run to log to. By default the one that is active in this process, or a new one.

    Raises
    ------
    ConfigurationError
        If MLflow is not installed.

    Notes
    -----
    MLflow decides where runs are stored: ``mlflow.set_tracking_uri`` or ``MLFLOW_TRACKING_URI``. With an SQLite
    database nothing leaves the machine.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign, NormThreshold
    >>> from flwr_robustcomp.observers import MLflow
    >>> strategy = NormThreshold(compressor=L1Sign(), on_round=MLflow())
    """

    def __init__(self, run_id: str | None = None) -> None:
        try:
            import mlflow  # noqa: PLC0415 (not a dependency: whoever uses it has it)
        except ImportError as error:
            raise ConfigurationError("mlflow is not installed: pip install mlflow") from error
        self._log = mlflow.log_metrics
        active = mlflow.active_run()
        self._own = run_id is None and active is None
        self._end = mlflow.end_run
        self.run_id: str = run_id or (active or mlflow.start_run()).info.run_id

    def write(self, server_round: int, numbers: Mapping[str, float]) -> None:
        """Log the numbers with the round as their step."""
        allowed = {_metric_name(name): float(value) for name, value in numbers.items()}
        self._log(allowed, step=server_round, run_id=self.run_id)

    def close(self) -> None:
        """End the run if this observer began it."""
        if self._own:
            self._end()


def _metric_name(name: str) -> str:
    """Return a name that MLflow accepts: a normalised relative path of up to 250 characters, on Windows without colons."""
    name = re.sub(r"[^\w\-./ ]" if sys.platform == "win32" else r"[^\w\-./ :]", "_", name)
    name = re.sub(r"^\.\.", "_", name)
    name = "/".join("_" if part in ("", ".", "..") else part for part in name.split("/"))
    return name if len(name) <= 250 else f"{name[:249]}_"


class WandB(Board):
    """Log a run to Weights & Biases.

    Parameters
    ----------
    run : wandb.Run, optional
        A run to log to. By default a new one is begun.
    **options
        For ``wandb.init``, such as ``project``; with ``mode="offline"`` nothing leaves the machine until ``wandb sync``.

    Raises
    ------
    ConfigurationError
        If wandb is not installed.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign, NormThreshold
    >>> from flwr_robustcomp.observers import WandB
    >>> strategy = NormThreshold(compressor=L1Sign(), on_round=WandB(project="hospitals", mode="offline"))
    """

    def __init__(self, run: Run | None = None, **options: Any) -> None:
        self._own = run is None
        if run is None:
            try:
                import wandb  # noqa: PLC0415 (not a dependency: whoever uses it has it)
            except ImportError as error:
                raise ConfigurationError("wandb is not installed: pip install wandb") from error
            run = wandb.init(**options)
        self.run = run
        # Use a custom axis: W&B's steps must increase, but a round is logged more than once.
        run.define_metric("round")
        run.define_metric("*", step_metric="round")

    def write(self, server_round: int, numbers: Mapping[str, float]) -> None:
        """Log the numbers with the round as the x-axis of their charts."""
        self.run.log({**numbers, "round": server_round})

    def close(self) -> None:
        """End the run if this observer began it."""
        if self._own:
            self.run.finish()


class TensorBoard(Board):
    """Write a run for ``tensorboard --logdir``.

    Parameters
    ----------
    folder : str or Path
        This run's log folder; TensorBoard shows its siblings as other runs.

    Raises
    ------
    ConfigurationError
        If TensorBoard is not installed.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign, NormThreshold
    >>> from flwr_robustcomp.observers import TensorBoard
    >>> strategy = NormThreshold(compressor=L1Sign(), on_round=TensorBoard("curves/today"))
    """

    def __init__(self, folder: str | Path) -> None:
        self._writer = summary_writer()(str(user_path(folder)))

    def write(self, server_round: int, numbers: Mapping[str, float]) -> None:
        """Log each named number as a TensorBoard scalar, with the round as its step."""
        for name, value in numbers.items():
            self._writer.add_scalar(name, value, server_round)
        self._writer.flush()  # so that a live view shows the latest round

    def close(self) -> None:
        """Close the file."""
        self._writer.close()
