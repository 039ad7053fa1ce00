"""The nodes, clipping norm and accountant of a run under Flower's privacy wrappers."""

from __future__ import annotations

from typing import Any

NODES, CLIP = 5, 0.7


class Counting:
    """An accountant that counts releases; its epsilon is their number."""

    def __init__(self) -> None:
        self.num_releases = 0

    @property
    def config(self) -> Any:
        from flwr import serverapp

        return serverapp.PrivacyConfig(
            1e-5, NODES, serverapp.NeighboringRelation.ADD_OR_REMOVE_ONE, serverapp.SamplingMethod.NO_AMPLIFICATION
        )

    def compose(self, event: Any, count: int = 1) -> None:
        self.num_releases += count

    def get_privacy_spent(self, delta: float | None = None) -> Any:
        from flwr import serverapp

        return serverapp.PrivacySpent(float(self.num_releases), 1e-5, self.num_releases, "counting")

    def state_dict(self) -> dict[str, Any]:
        return {"releases": self.num_releases}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.num_releases = state["releases"]
