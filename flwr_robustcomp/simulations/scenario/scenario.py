"""A simulated run as data: who learns what, with which compressor and strategy, and who lies."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any, Literal, Self

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    SerializerFunctionWrapHandler,
    ValidationError,
    field_validator,
    model_serializer,
    model_validator,
)

from flwr_robustcomp._compat.arguments import coerced
from flwr_robustcomp._internal.user_files import decode_text, parse_toml, user_path
from flwr_robustcomp.component import Component, flatten, one_line, unflatten
from flwr_robustcomp.errors import ConfigurationError, UnknownKeyError, did_you_mean, require
from flwr_robustcomp.packing import Granularity
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations.scenario.changes import changed
from flwr_robustcomp.simulations.scenario.flower_app import FlowerApp
from flwr_robustcomp.simulations.scenario.location import located
from flwr_robustcomp.strategies.registry import with_own_compressor

__all__ = ["RunConfig", "Scenario", "check_keys", "load_toml"]

RunConfig = dict[str, str | int | float | bool]
"""Flower's run config: flat, with dots for nesting."""

_TIMING = ("asynchronous", "node_seconds", "node_mbit")

_YOUNGER = (
    *("client_momentum", "double_momentum", "root_samples", "root_epochs", "downlink", "sampled", "step", "privacy"),
    *("page_probability", *_TIMING),
)
"""Fields that are younger than the first records, which are to be found."""

_Amount = Annotated[float, Field(ge=0, le=1e6)]
_ByNode = _Amount | Annotated[list[_Amount], Field(min_length=1)]


class Scenario(BaseModel):
    """One run, complete: two equal scenarios give the same curve on every engine.

    A name of a registry may also be the import path of a class of one's own, ``"package.module:Name"``; see docs/extending.md.

    A scenario is a value. Making or reading one checks what the fields themselves say, and imports, builds and downloads
    nothing: a record from somebody else is read like a file of one's own. `setup.check_components` says whether its parts can
    be built and fit together; whatever runs a scenario asks that first.

    Attributes
    ----------
    problem : Component
        One of `PROBLEMS`.
    app : FlowerApp, optional
        A Flower app to run in place of the problem, in a suite. The strategy ``"app"`` is then its own, without the plugin.
    nodes : int
        m.
    byzantine : int
        How many of them lie; which ones follows from the seed, or they are the first of ``attack.partitions``.
    attack : Component
        One of `ATTACKS`, with ``start``, ``stop`` and ``fraction`` of its `Schedule`. With ``claimed_examples``,
        the attackers report that number of examples.
    adversary : {"restricted", "arbitrary"}
        Whether attacks on the update come before the compressor (section 4) or after it (section 5); see
        docs/simulation.md#attacks.
    compressor : Component
        One of `COMPRESSORS`; by default "l1-sign", and "sign" with the strategy ``majority-vote``.
    error_feedback : bool or "auto"
        Whether clients keep and add what compression dropped. "auto" is the default of an app: they do where it helps,
        and a server that samples few nodes may choose the unbiased scale instead.
    client_momentum : float
        beta of the clients' momentum, in [0, 1).
    double_momentum : bool
        Whether clients send a momentum of that momentum, as Byz-DM21 does.
    page_probability : float
        p of the mod `PAGE` on every node, in (0, 1]; 0 for no such mod.
    privacy : Component
        "none", or "local" for the mod `LocalPrivacy` on every node, with ``epsilon``, ``clipping_norm`` and ``delta``. Unless
        ``replies`` says otherwise, the budget is for all rounds of the run.
    root_samples : int
        How many clean training examples the server holds a copy of, for filters that trust a root; 0 for no root.
    root_epochs : int
        How many times as many local epochs as a node the server trains on them.
    granularity : {"model", "array"}
        Whole-model or per-array compression.
    downlink : Component
        How the model travels to the nodes, one of `DOWNLINKS`.
    sampled : int
        How many nodes a round asks, drawn anew in each; 0 for all. On our engines the seed says which. Under `flwr run` node
        ids differ from run to run, and so do the nodes that are drawn.
    strategy : Component
        One of `SCENARIO_STRATEGIES`; ``trim`` may also read ``"byzantine+2"``. It is about the replies of a round: of a sample,
        ``"byzantine"`` is the count that is expected in it, rounded up. ``roster = true`` declares the nodes' true sizes
        and site names, and ``trusted`` lists the partitions that this roster trusts.
    step : Component
        What the server does with the aggregate, one of `STEPS`; a strategy with a ``step_size`` of its own has "plain" alone.
    asynchronous : bool
        Whether rounds go at the pace of the faster nodes (`Arrivals`).
    node_seconds : float or list of float
        How long a node trains, on a virtual clock. A list goes by partition, and its last entry holds for all further ones.
    node_mbit : float or list of float
        The Mbit/s of a node's link, given in the same way; 0 for a link that takes no time.
    rounds : int
        T.
    seed : int
        Of everything random.

    Notes
    -----
    A scenario has at most 10^6 nodes. A built-in model has at most 10^9 parameters and 1,000 ResNet ``blocks``, and a Hessian
    10^9 entries. LIBSVM and synthetic data have at most 10^8 features, and 10^10 examples times features.

    IDX, LIBSVM and CSV files may be compressed with gzip, bzip2 or xz, or be a zip of one file, and ``~`` works in paths. A
    compressed file may unpack to 32 MiB, or to 100 times its size. NaN is an error in arrays and LIBSVM files, and a missing
    value in a CSV feature. Sites are numbered by their sorted names.

    Text files may be in UTF-8, UTF-16, UTF-32 or Windows-1252. Categories are the same whatever their kind of space or accent.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    problem: Component = Component(name="least-squares")
    app: FlowerApp | None = None
    nodes: int = Field(default=200, ge=1)
    byzantine: int = Field(default=0, ge=0)
    attack: Component = Component(name="gaussian-noise")
    adversary: Literal["restricted", "arbitrary"] = "restricted"
    compressor: Component = Component(name="l1-sign")
    error_feedback: bool | Literal["auto"] = False
    client_momentum: float = Field(default=0.0, ge=0, lt=1)
    double_momentum: bool = False
    page_probability: float = Field(default=0.0, ge=0, le=1)
    privacy: Component = Component(name="none")
    root_samples: int = Field(default=0, ge=0)
    root_epochs: int = Field(default=1, ge=1)
    granularity: Granularity = "model"
    downlink: Component = Component(name="dense")
    sampled: int = Field(default=0, ge=0)
    strategy: Component = Component(name="norm-threshold")
    step: Component = Component(name="plain")
    rounds: int = Field(default=200, ge=1)
    seed: int = Field(default=0, ge=0)
    asynchronous: bool = False
    node_seconds: _ByNode = 0.0
    node_mbit: _ByNode = 0.0

    @model_validator(mode="before")
    @classmethod
    def _compressor_of_the_strategy(cls, fields: Any) -> Any:
        return with_own_compressor(coerced(fields))

    @field_validator("error_feedback", mode="before")
    @classmethod
    def _one_message_for_the_union(cls, value: Any) -> Any:
        require(isinstance(value, bool) or value == "auto", "error_feedback", value, 'true or false, or "auto"')
        return value

    @model_serializer(mode="wrap")
    def _app_or_problem(self, dump: SerializerFunctionWrapHandler) -> Any:
        fields = dump(self)
        fields.pop("problem" if self.app else "app", None)
        return fields

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        for field in ("problem", "sampled", "root_samples", "page_probability", *_TIMING) if self.app else ():
            if getattr(self, field) != type(self).model_fields[field].default:
                raise ConfigurationError(f"{field} must be left out with an app, which has its own data, training and sampling")
        if self.byzantine > self.nodes:
            raise ConfigurationError(f"byzantine must be in [0, nodes = {self.nodes}], got {self.byzantine}")
        if self.sampled > self.nodes:
            raise ConfigurationError(f"sampled must be in [0, nodes = {self.nodes}], got {self.sampled}")
        if "partitions" in self.attack.params:
            attackers = self.partition_ids("attack.partitions", self.attack.params["partitions"])
            require(
                len(attackers) >= self.byzantine, "attack.partitions", attackers, f"at least byzantine = {self.byzantine} ids"
            )
        return self

    def partition_ids(self, field: str, value: Any) -> list[int]:
        """Return the value of a field that lists partitions; `ConfigurationError` unless they are this scenario's."""
        valid = isinstance(value, list | tuple) and all(type(entry) is int and 0 <= entry < self.nodes for entry in value)
        require(valid and len(set(value)) == len(value), field, value, f"a list of distinct ids in [0, {self.nodes - 1}]")
        return list(value)

    @property
    def byzantine_partitions(self) -> frozenset[int]:
        """The first of ``attack.partitions``, or partitions chosen by the seed."""
        if "partitions" in self.attack.params:
            return frozenset(self.attack.params["partitions"][: self.byzantine])
        order = generator(self.seed, "byzantine").permutation(self.nodes)
        return frozenset(order[: self.byzantine].tolist())

    @property
    def subject(self) -> str:
        """The name of the problem or the app."""
        return Path(self.app.path).name if self.app else self.problem.name

    @property
    def asked(self) -> int:
        """How many nodes a round asks."""
        return self.sampled or self.nodes

    @property
    def is_timed(self) -> bool:
        """Whether the nodes take time on a virtual clock."""
        return bool(self.node_seconds or self.node_mbit)

    def seconds_of(self, partition: int, size: int) -> float:
        """Return how long a node takes to train, and to move so many bytes over its link."""
        given = (values if isinstance(values, list) else [values] for values in (self.node_seconds, self.node_mbit))
        seconds, mbit = (values[min(partition, len(values) - 1)] for values in given)
        return seconds + (8e-6 * size / mbit if mbit else 0.0)

    @classmethod
    def parse(cls, data: Any) -> Self:
        """Validate a mapping of the fields; like the constructor, with errors in one line.

        Raises
        ------
        ConfigurationError
            Naming every bad field, its value and what is allowed.
        """
        if isinstance(data, Mapping):
            check_keys(data, cls.model_fields, "a scenario")
        try:
            return cls.model_validate(data)
        except ValidationError as error:
            raise ConfigurationError(one_line(error)) from error

    @classmethod
    def from_toml(cls, path: str | Path, changes: Mapping[str, Any] = MappingProxyType({})) -> Self:
        """Read a scenario file.

        Parameters
        ----------
        path : str or Path
            The file.
        changes : mapping of str to object
            Values in the place of the file's, by their keys, with dots for nesting.

        Raises
        ------
        ConfigurationError
            As `parse`, with the file and the line.
        """
        data = load_toml(path)
        with located(path, changes):
            if "strategies" in data:
                raise ConfigurationError(f"this is a suite, not a scenario: robustcomp compare {path}")
            return cls.parse(changed(data, changes))

    @classmethod
    def from_run_config(cls, config: RunConfig) -> Self:
        """Read a scenario from Flower's run config, whose nested keys are joined by dots; other keys are ignored."""
        fields = {key: value for key, value in config.items() if key.split(".")[0].replace("-", "_") in cls.model_fields}
        return cls.parse(unflatten(fields))

    def to_run_config(self) -> RunConfig:
        """Return the scenario as Flower's run config."""
        return flatten(self.model_dump())

    @property
    def key(self) -> str:
        """Hash of the whole configuration, 16 hexadecimal digits; equal for equal scenarios in every process."""
        fields = self.model_dump()
        for name in _YOUNGER:
            if getattr(self, name) == type(self).model_fields[name].default:
                del fields[name]
        return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()[:16]

    def varied(self, **changes: Any) -> Self:
        """Return a scenario with some fields replaced, validated anew."""
        return self.parse({**self.model_dump(), **changes})


def check_keys(data: Mapping[str, Any], known: Collection[str], what: str) -> None:
    """Raise `UnknownKeyError` for the first key that is not known; it names the nearest one that is."""
    for name in data:
        if name not in known:
            hint = did_you_mean(name, known) or f", allowed: {', '.join(known)}"
            raise UnknownKeyError(f"{name} is no field of {what}, got {data[name]!r}{hint}")


def load_toml(path: str | Path) -> dict[str, Any]:
    """Read a TOML file; a missing, broken or empty one is a `ConfigurationError` of one line."""
    path = user_path(path)
    try:
        data = parse_toml(decode_text(path.read_bytes()))
    except OSError as error:
        raise ConfigurationError(f"file must be readable, got {str(path)!r}: {error.strerror}") from error
    except ValueError as error:
        raise ConfigurationError(f"file must be TOML, got {str(path)!r}: {error}") from error
    if not data:
        raise ConfigurationError(f"file must say what to run, got {str(path)!r}, which is empty")
    return data
