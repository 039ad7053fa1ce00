"""A Flower app as a scenario names it, in place of a problem."""

from __future__ import annotations

import re
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field, SerializerFunctionWrapHandler, model_serializer, model_validator

from flwr_robustcomp.component import flatten

__all__ = ["DESCRIBING", "PEER", "UNCHANGED", "FlowerApp"]

UNCHANGED = "app"
"""The strategy name that stands for the app as it is: its own strategy, without the plugin."""

PEER = {"rule": "fed-trimmed-avg"}
"""The only parameters that it takes: Flower's FedTrimmedAvg then combines the replies."""

DESCRIBING = ("robustcomp.reply", "robustcomp.uncompressed", "robustcomp.key", "robustcomp.partial")
"""The settings that describe an app's replies, and so hold for every recipe."""


class FlowerApp(BaseModel):
    """``app = "my-app"``, or a table.

    Attributes
    ----------
    path : str
        The folder with the app's ``pyproject.toml``.
    run_config : dict
        Overrides, as for ``flwr run --run-config``, and any of `DESCRIBING`.
    node_config : list of dict
        As for a SuperNode's ``--node-config``: one for each node, or one for all. ``{partition-id}`` in a value stands for
        the node's number.
    metric : str
        The evaluation metric to compare; chosen by its name if empty.
    digest, label, better, dimension
        Filled in by `apps.survey.resolve`: a hash of the app's files, so that an edited app runs again; the metric's
        name in records, and its direction; the size of the model.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    path: str
    run_config: dict[str, str | int | float | bool] = Field(default_factory=dict)
    node_config: list[dict[str, str | int | float | bool]] = Field(default_factory=list)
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

    @model_serializer(mode="wrap")
    def _without_empty_node_config(self, serialise: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Leave it out, so that the runs in earlier records keep their keys."""
        return {name: value for name, value in serialise(self).items() if name != "node_config" or value}

    def __hash__(self) -> int:
        """Hash what is no dict."""
        return hash((self.path, self.digest, self.metric))

    @property
    def reply(self) -> Literal["weights", "update"]:
        """What its nodes reply with."""
        return "update" if self.run_config.get("robustcomp.reply") == "update" else "weights"

    def config_of(self, partition: int) -> dict[str, str | int | float | bool]:
        """Return the node config of one node."""
        config = self.node_config[partition % len(self.node_config)] if self.node_config else {}
        return {
            key: re.sub(r"\{partition[-_]id\}", str(partition), value) if isinstance(value, str) else value
            for key, value in config.items()
        }
