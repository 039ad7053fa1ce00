"""An observer that logs rounds to Weights & Biases."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.observers.board import Board

if TYPE_CHECKING:
    from wandb import Run

__all__ = ["WandB"]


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
