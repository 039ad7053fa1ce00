"""An observer that writes a deployment's curves for TensorBoard, with the same tags as simulations."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.observers.board import Board
from flwr_robustcomp.observers.records.tensorboard import summary_writer

__all__ = ["TensorBoard"]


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
