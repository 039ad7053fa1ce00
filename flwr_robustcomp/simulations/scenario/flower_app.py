"""The ``app`` field of a scenario, which runs a user's Flower app instead of a built-in problem."""

from __future__ import annotations

import re
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field, SerializerFunctionWrapHandler, model_serializer, model_validator

from flwr_robustcomp.component import flatten

__all__ = ["DESCRIBING", "PEER", "UNCHANGED", "FlowerApp"]

UNCHANGED = "app"
"""The strategy name that runs an app unchanged: with its own strategy, and without the plugin."""

PEER = {"rule": "fed-trimmed-avg"}
"""Strategy parameters for a baseline run: the user's Flower app without the plugin, but aggregating with FedTrimmedAvg."""

DESCRIBING = ("robustcomp.reply", "robustcomp.uncompressed", "robustcomp.key", "robustcomp.partial")
"""The run config keys that describe the format of a Flower app's replies. They apply to every strategy in a comparison."""


class FlowerApp(BaseModel):
    """The Flower app that a scenario runs, given as a path (``app = "my-app"``) or as a table of these fields.

    Attributes
    ----------
    path : str
        The folder with the app's ``pyproject.toml``.
    run_config : dict
        Overrides, as for ``flwr run --run-config``, and the keys that describe the replies' format (`DESCRIBING`).
    node_config : list of dict
        As for a SuperNode's ``--node-config``: one for each node, or one for all. ``{partition-id}`` in a value stands for
        the node's number.
    metric : str
        The evaluation metric to compare; chosen by its name if empty.
    digest, label, better, dimension
        Set by `apps.survey.resolve`. In order: a hash of the app's files (to rerun an edited app), the metric's name in
        records, whether lower or higher is better, and the model's size.

    Notes
    -----
    Rounds and sampling are the app's, and ``error_feedback`` defaults to "auto". Only ``robust-compressed`` and its subclasses
    keep the app's server optimiser. They also take ``root_partition``, which must be no attacker's. Attacks on labels are
    refused. A cluster receives the app's folder; dependencies and outside data must be there already.

    The app runs without output or logging, in a temporary copy, with fresh modules and files for each run. Top-level folders
    named ``data``, ``dataset``, ``datasets`` or ``*cache`` persist between runs. Changing the app's files, run config or metric
    starts new runs. Python's comments, line ends, Markdown, logs and diffs are no edit. Outside data count if they change the
    first round.

    A scenario's seed sets the generators of Python, NumPy and PyTorch, and is added to an integer ``seed`` in the run config.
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
        """Omit an empty ``node_config`` when serialising, so that scenarios recorded by earlier releases keep their hash."""
        return {name: value for name, value in serialise(self).items() if name != "node_config" or value}

    def __hash__(self) -> int:
        """Hash the path, digest and metric; the config fields are not hashable."""
        return hash((self.path, self.digest, self.metric))

    @property
    def reply(self) -> Literal["weights", "update"]:
        """Whether the app's clients reply with new weights or with an update."""
        return "update" if self.run_config.get("robustcomp.reply") == "update" else "weights"

    def config_of(self, partition: int) -> dict[str, str | int | float | bool]:
        """Return the node config of one node."""
        config = self.node_config[partition % len(self.node_config)] if self.node_config else {}
        return {
            key: re.sub(r"\{partition[-_]id\}", str(partition), value) if isinstance(value, str) else value
            for key, value in config.items()
        }
