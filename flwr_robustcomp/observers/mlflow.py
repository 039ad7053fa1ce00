"""An observer that logs rounds to MLflow."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.board import Board

__all__ = ["MLflow"]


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
