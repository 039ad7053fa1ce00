"""An aggregation rule."""

from typing import Any

from flwr_robustcomp.strategies import CompressedStrategy, Outcome, Round


class NearMedian(CompressedStrategy):
    """Average the updates, except the ``trim`` that are farthest from their coordinate-wise median."""

    def __init__(self, trim: int = 0, **options: Any) -> None:
        super().__init__(**options)
        self.trim = trim

    def aggregate(self, round_: Round, state: Any) -> Outcome:
        """Return the step that the server subtracts from the model, and each update's weight in it."""
        updates = round_.rows()  # (nodes, weights)
        distances = (updates - updates.median(dim=0).values).norm(dim=1)
        kept = distances.argsort()[: len(updates) - self.trim]
        weights = [1 / len(kept) if row in kept else 0.0 for row in range(len(updates))]
        return Outcome(updates[kept].mean(dim=0), weights)
