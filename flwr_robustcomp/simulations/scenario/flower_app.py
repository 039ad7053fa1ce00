"""A Flower app as a scenario names it, in place of a problem."""

from __future__ import annotations

from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field, model_validator

from flwr_robustcomp.component import flatten

__all__ = ["UNCHANGED", "FlowerApp"]

UNCHANGED = "app"
"""The strategy name that stands for the app as it is: its own strategy, without the plugin."""


class FlowerApp(BaseModel):
    """``app = "my-app"``, or a table.

    Attributes
    ----------
    path : str
        The folder with the app's ``pyproject.toml``.
    run_config : dict
        Overrides, as for ``flwr run --run-config``.
    metric : str
        The evaluation metric to compare; chosen by its name if empty.
    digest, label, better, dimension
        Filled in by `apps.survey.resolve`: a hash of the app's files, so that an edited app runs again; the metric's
        name in records, and its direction; the size of the model.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    path: str
    run_config: dict[str, str | int | float | bool] = Field(default_factory=dict)
    metric: str = ""
    digest: str = ""
    label: str = ""
    better: Literal["lower", "higher"] = "higher"
    dimension: int = 0

    @model_validator(mode="before")
    @classmethod
    def _normalise(cls, value: Any) -> Any:
        if isinstance(value, dict) and isinstance(value.get("run_config"), dict):
            return {**value, "run_config": flatten(value["run_config"])}
        return {"path": value} if isinstance(value, str) else value
