"""The ``app`` field of a scenario, which runs a user's Flower app instead of a built-in problem."""

from __future__ import annotations

import fnmatch
import functools
import hashlib
import json
import os
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any, Literal, Self

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    SerializerFunctionWrapHandler,
    ValidatorFunctionWrapHandler,
    field_validator,
    model_serializer,
    model_validator,
)

from flwr_robustcomp.component import flatten
from flwr_robustcomp.errors import ConfigurationError

UNCHANGED = "app"
"""The strategy name that runs an app unchanged: with its own strategy, and without the plugin."""

PEER = {"rule": "fed-trimmed-avg"}
"""Strategy parameters for a baseline run: the user's Flower app without the plugin, but aggregating with FedTrimmedAvg."""

DESCRIBING = ("robustcomp.reply", "robustcomp.uncompressed", "robustcomp.key", "robustcomp.partial")
"""The run config keys that describe the format of a Flower app's replies. They apply to every strategy in a comparison."""

HIDDEN = "<hidden>"
"""Stands for a value of an app's configs in records and reports."""

VALUES_AGAIN = f"records hold no values of an app's configs: give them again in the place of {HIDDEN}"

_TOOLING = (".git", ".flwr", ".idea", ".vscode", ".*_cache", ".*.swp", ".DS_Store", "__pycache__", "node_modules")
_MARKERS = ("pyvenv.cfg", "conda-meta", "runs.jsonl", "rounds.jsonl")
"""File names that mark a subfolder as a virtual environment or as this package's output; such folders are ignored."""

_ITERATIONS = 600_000
"""The rounds of PBKDF2 that each guess at the hidden values costs."""


class _Digest(str):
    """The digest of an app's configs. The ``configs`` follow it through copies and to Ray's workers, but not into JSON."""

    configs: dict[str, Any]


@functools.lru_cache(maxsize=64)
def _slow_digest(text: str, salt: str) -> str:
    return hashlib.pbkdf2_hmac("sha256", text.encode(), os.fsencode(salt), _ITERATIONS, dklen=16).hex()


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
        Set by `apps.run.resolve`. In order: a hash of the app's files (to rerun an edited app), the metric's name in
        records, whether lower or higher is better, and the model's size.
    config_digest : str
        Also set there, when the values of both configs become ``"<hidden>"``: a slow hash of them all, salted with the path.
        Only the keys of `DESCRIBING`, and those that a suite sweeps, keep their values.

    Notes
    -----
    Rounds and sampling are the app's, and ``error_feedback`` defaults to "auto". Only ``robust-compressed`` and its subclasses
    keep the app's server optimiser. They also take ``root_partition``, which must be no attacker's. Attacks on labels are
    refused. A cluster receives the app's folder; dependencies and outside data must be there already.

    The app runs without output or logging, in a temporary copy, with fresh modules and files for each run. Top-level folders
    named ``data``, ``dataset``, ``datasets`` or ``*cache`` persist between runs. A write outside the copy ends all runs.
    Changing the app's files, configs or metric starts new runs. Python's comments, line ends, Markdown, logs and diffs are no
    edit. Outside data count if they change the first round.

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
    config_digest: str = ""

    @field_validator("config_digest", mode="wrap")
    @classmethod
    def _with_its_configs(cls, digest: Any, validate: ValidatorFunctionWrapHandler) -> Any:
        return digest if isinstance(digest, _Digest) else validate(digest)

    @model_validator(mode="before")
    @classmethod
    def _normalise(cls, value: Any) -> Any:
        if isinstance(value, dict) and isinstance(value.get("run_config"), dict):
            return {**value, "run_config": flatten(value["run_config"])}
        return {"path": value} if isinstance(value, str) else value

    @model_serializer(mode="wrap")
    def _without_empty_fields(self, serialise: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Omit the optional fields if they are empty, so that they do not enter a scenario's hash."""
        return {name: value for name, value in serialise(self).items() if value or name not in ("node_config", "config_digest")}

    def __hash__(self) -> int:
        """Hash the path, digest and metric; the config fields are not hashable."""
        return hash((self.path, self.digest, self.metric))

    @property
    def reply(self) -> Literal["weights", "update"]:
        """Whether the app's clients reply with new weights or with an update."""
        return "update" if self.run_config.get("robustcomp.reply") == "update" else "weights"

    def without_values(self, swept: Collection[str] = ()) -> Self:
        """Return a copy whose configs have `HIDDEN` for their values, except for a suite's ``swept`` fields."""
        run_config = {
            key: value if key in DESCRIBING or f"app.run_config.{key}" in swept else HIDDEN
            for key, value in self.run_config.items()
        }
        node_config = [dict.fromkeys(config, HIDDEN) for config in self.node_config]
        return self.model_copy(update={"run_config": run_config, "node_config": node_config})

    def concealed(self) -> Self:
        """Return a copy that can run, but whose JSON has only a digest of the configs' values."""
        hidden = self.without_values()
        if hidden == self:
            return self
        configs = self.revealed().model_dump(include={"run_config", "node_config"})
        digest = _Digest(_slow_digest(json.dumps(configs, sort_keys=True), self.path))
        digest.configs = configs
        return hidden.model_copy(update={"config_digest": digest})

    def revealed(self) -> Self:
        """Return a copy with the configs' values; `ConfigurationError` if the app was read from a record."""
        configs = self.config_digest.configs if isinstance(self.config_digest, _Digest) else {}

        def filled(config: dict[str, Any], values: dict[str, Any]) -> dict[str, Any]:
            if any(value == HIDDEN and key not in values for key, value in config.items()):
                raise ConfigurationError(VALUES_AGAIN)
            return {key: values[key] if value == HIDDEN else value for key, value in config.items()}

        by_node = dict(enumerate(configs.get("node_config", ())))
        run_config = filled(self.run_config, configs.get("run_config", {}))
        node_config = [filled(config, by_node.get(node, {})) for node, config in enumerate(self.node_config)]
        return self.model_copy(update={"run_config": run_config, "node_config": node_config, "config_digest": ""})

    def config_of(self, partition: int) -> dict[str, str | int | float | bool]:
        """Return the node config of one node."""
        config = self.node_config[partition % len(self.node_config)] if self.node_config else {}
        return {
            key: re.sub(r"\{partition[-_]id\}", str(partition), value) if isinstance(value, str) else value
            for key, value in config.items()
        }


def app_entries(folder: Path) -> Iterator[Path]:
    """Yield the app's files and folders, parents first. Links to folders are not followed."""
    for path in sorted(folder.iterdir()):
        if any(fnmatch.fnmatch(path.name, pattern) for pattern in _TOOLING):
            continue
        if path.is_file():
            yield path
        elif path.is_dir() and not any((path / marker).exists() for marker in _MARKERS):
            yield path
            yield from () if path.is_symlink() else app_entries(path)
