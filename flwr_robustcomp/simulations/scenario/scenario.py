"""`Scenario`: the problem, nodes, attack and settings of one simulated run."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any, Literal, Self

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    SerializerFunctionWrapHandler,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_serializer,
    model_validator,
)

from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp._internal.shell import shell_command
from flwr_robustcomp._internal.user_files import decode_text, parse_toml, user_path
from flwr_robustcomp.clients.mods.configured import TABLE, ClientSettings
from flwr_robustcomp.component import Component, flatten, one_line, unaliased, unflatten
from flwr_robustcomp.compressors.packing import Granularity, with_own_compressor
from flwr_robustcomp.errors import ConfigurationError, UnknownKeyError, did_you_mean, require
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.simulations.scenario.baselines import as_in_an_app, expects_attackers, is_default
from flwr_robustcomp.simulations.scenario.files import changed, located
from flwr_robustcomp.simulations.scenario.flower_app import FlowerApp
from flwr_robustcomp.strategies.names import spelled_out

ATTACK_ALIASES: dict[str, tuple[str, ...]] = {
    "backdoor": ("BadNets",),
    "distributed-backdoor": ("DBA",),
    "gaussian-noise": ("Gaussian",),
    "inner-product": ("IPM", "FoE", "InnerProductManipulation"),
    "little-is-enough": ("ALIE", "LIE", "ALittleIsEnough"),
    "mimic": ("Mimic",),
    "min-max": ("MinMax",),
    "min-sum": ("MinSum",),
    "neurotoxin": ("Neurotoxin",),
    "poisoned-fl": ("PoisonedFL",),
    "shifted-labels": ("LF", "LabelFlipping"),
    "sign-flip": ("SF", "BF", "SignFlipping"),
}
"""What papers and other libraries call an attack. Capitals do not matter."""


RunConfig = dict[str, str | int | float | bool]
"""Flower's run config: flat, with dots for nesting."""

SHORTHAND = ("compressor", "error_feedback", "granularity", "downlink", "strategy", "step", "policy", "arrivals")
"""The fields of a scenario that stand for the `Settings` of the same names. Records and a scenario's hash have this form."""

_UNSET = {"error_feedback": "auto", "step": Component(name="plain")}
"""The shorthand for a setting that is None, which TOML cannot write."""

_TIMING = ("asynchronous", "node_seconds", "node_mbit")

_HASHED_IF_SET = (
    *("client_momentum", "double_momentum", "root_samples", "root_epochs", "downlink", "sampled", "step", "privacy"),
    *("page_probability", *_TIMING),
)
"""The fields that a scenario's hash omits at their defaults. Records go by that hash, so a new field must not change it."""


class Scenario(BaseModel):
    """The complete configuration of one simulated run. Equal scenarios give the same results on every engine.

    Most components also take the import path of a custom class, ``"package.module:Name"``; see docs/reference/extending.md.

    The defaults are the paper's. With a table ``robustcomp``, even an empty one, the fields that an app would set there come
    from that table, with an app's defaults. The default defence without a ``compressor`` also compresses as in an app.

    Creating or reading a scenario only validates its fields. Nothing is imported, built or downloaded, so it is safe to read
    one from another person's records. Every runner first calls `setup.check_components` to verify that the components can be
    built and are compatible.

    Attributes
    ----------
    problem : Component
        The learning task.
    app : FlowerApp, optional
        A Flower app to run instead of the problem, in a suite. The strategy ``"app"`` runs it without the plugin.
    nodes : int
        The number of nodes.
    byzantine : int
        The number of Byzantine nodes. They are the first of ``attack.partitions``, or else chosen by the seed.
    expected_attackers : int
        The number of Byzantine nodes that the rule is told of; 0 for the true one.
    attack : Component
        The Byzantine nodes' attack (docs/reference/scenarios.md#attacks).
    adversary : {"restricted", "arbitrary"}
        Whether attacks change the update before it is compressed ("restricted", the default and the paper's section 4), or
        the packed reply ("arbitrary", its section 5).
    compressor : Component
        By default "l1-sign", "sign" with ``majority-vote``, and "arraywise" with the default defence.
    error_feedback : bool or "auto"
        Whether clients add the compression error to their next update. "auto", an app's default, enables it where it helps.
    client_momentum : float
        The clients' momentum coefficient beta, in [0, 1); 0 for none.
    double_momentum : bool
        Whether clients send a momentum of that momentum, as Byz-DM21 does.
    page_probability : float
        The probability p of the mod `PAGE` on every node, in (0, 1]; 0 disables the mod.
    privacy : Component
        "none" by default, or "local" for the mod `LocalPrivacy` on every node, with ``epsilon``, ``clipping_norm`` and
        ``delta``. Unless ``replies`` says otherwise, the budget is for all rounds of the run.
    root_samples : int
        The number of clean training examples on the server, for its root; 0 for none.
    root_epochs : int
        The server's epochs on these examples, as a multiple of a node's local epochs.
    granularity : {"model", "array"}
        Compress the whole "model" as one payload, or each "array" separately.
    downlink : Component
        How the model is sent to the nodes.
    sampled : int
        The number of nodes sampled in each round; 0 for all. The seed fixes the samples, except under `flwr run`.
    strategy : Component
        A strategy, or a published rule. ``trim`` tells any rule how many of a round's replies may attack, and
        may be written ``"byzantine+2"``. It is ``"byzantine"`` by default, but a fifth for the default defence and in an app.
        With sampling, ``"byzantine"`` is the expected count, rounded up. ``roster = true`` declares the nodes' true sizes and
        site names, and ``trusted`` lists the partitions that this roster trusts. With an app, ``root_partition`` names an
        honest partition on which the server trains too, as its root.
    step : Component
        The server optimiser. A strategy with its own ``step_size`` allows only "plain".
    policy, arrivals : dict
        As in an app's `Settings`.
    asynchronous : bool
        Whether rounds go at the pace of the faster nodes (`Arrivals`).
    node_seconds : float or list of float
        A node's training time on a virtual clock. A list is indexed by partition, and its last entry covers the rest.
    node_mbit : float or list of float
        A node's bandwidth in Mbit/s, given in the same way; 0 for unlimited.
    rounds : int
        The number of rounds.
    seed : int
        Seeds all randomness.

    Notes
    -----
    There is no virtual clock unless ``node_seconds`` or ``node_mbit`` is set; both are 0 by default.

    A scenario has at most 10^6 nodes. A built-in model has at most 10^9 parameters and 1,000 ResNet ``blocks``, and a Hessian
    at most 10^9 entries. LIBSVM and synthetic data have at most 10^8 features, and 10^10 values (examples times features).

    IDX, LIBSVM and CSV files may be compressed with gzip, bzip2 or xz, or be a zip of one file, and ``~`` works in paths. The
    unpacked size is limited to 32 MiB or 100 times the file's size, whichever is larger. NaN is an error in arrays and LIBSVM
    files, but counts as missing in a CSV feature. The sites (data owners) in CSV data are numbered in order of their names.

    Text files may be in UTF-8, UTF-16, UTF-32 or Windows-1252. CSV values that differ only in the Unicode form of a space or
    accent count as the same category.
    """

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)

    problem: Component = Component(name="least-squares")
    app: FlowerApp | None = None
    nodes: int = Field(default=200, ge=1)
    byzantine: int = Field(default=0, ge=0)
    expected_attackers: int = Field(default=0, ge=0)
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
    policy: dict[str, Any] = {}
    arrivals: dict[str, Any] = {}
    rounds: int = Field(default=200, ge=1)
    seed: int = Field(default=0, ge=0)
    asynchronous: bool = False
    node_seconds: float | list[float] = 0.0
    node_mbit: float | list[float] = 0.0

    @model_validator(mode="before")
    @classmethod
    def _with_implied_fields(cls, fields: Any) -> Any:
        fields = with_own_compressor(without_table(fields))
        if isinstance(fields, Mapping) and "compressor" not in fields and names_the_default(fields.get("strategy")):
            return default_transport() | dict(fields)
        return fields

    @field_validator("strategy")
    @classmethod
    def _strategy_by_its_own_name(cls, strategy: Component) -> Component:
        return spelled_out(strategy)

    @field_validator("attack")
    @classmethod
    def _attack_by_its_own_name(cls, attack: Component) -> Component:
        return Component(name=unaliased(attack.name, ATTACK_ALIASES), **attack.params)

    @field_validator("error_feedback", mode="before")
    @classmethod
    def _one_message_for_the_union(cls, value: Any) -> Any:
        require(isinstance(value, bool) or value == "auto", "error_feedback", value, 'true or false, or "auto"')
        return value

    @field_validator("node_seconds", "node_mbit", mode="before")
    @classmethod
    def _amount_by_node(cls, value: Any, info: ValidationInfo) -> Any:
        amounts = value if isinstance(value, list) else [value]
        valid = bool(amounts) and all(is_number(amount) and 0 <= amount <= 1e6 for amount in amounts)
        require(valid, str(info.field_name), value, "a number in [0, 1e6], or a list of such numbers")
        return value

    @model_serializer(mode="wrap")
    def _without_idle_fields(self, dump: SerializerFunctionWrapHandler) -> Any:
        fields = dump(self)
        fields.pop("problem" if self.app else "app", None)
        if not self.expected_attackers:  # so that it changes no other run's hash
            fields.pop("expected_attackers", None)
        return {name: value for name, value in fields.items() if value != {}}

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        for field in ("problem", "sampled", "root_samples", "page_probability", *_TIMING) if self.app else ():
            if getattr(self, field) != type(self).model_fields[field].default:
                raise ConfigurationError(f"{field} must be left out with an app, which has its own data and rounds")
        for field in ("node_seconds", "node_mbit"):
            if isinstance(amounts := getattr(self, field), list):
                require(len(amounts) <= self.nodes, field, amounts, f"a number, or a list of at most nodes = {self.nodes}")
        is_twice = self.asynchronous and "asynchronous" in self.arrivals
        require(not is_twice, "asynchronous", self.asynchronous, "left out beside arrivals.asynchronous")
        for field in ("byzantine", "expected_attackers", "sampled"):
            require(getattr(self, field) <= self.nodes, field, getattr(self, field), f"in [0, nodes = {self.nodes}]")
        if "partitions" in self.attack.params:
            attackers = self.partition_ids("attack.partitions", self.attack.params["partitions"])
            require(
                len(attackers) >= self.byzantine, "attack.partitions", attackers, f"at least byzantine = {self.byzantine} ids"
            )
        return self

    def partition_ids(self, field: str, value: Any) -> list[int]:
        """Return ``value`` as a list of distinct partition ids in range, or raise `ConfigurationError` naming ``field``."""
        valid = isinstance(value, list | tuple) and all(type(entry) is int and 0 <= entry < self.nodes for entry in value)
        require(valid and len(set(value)) == len(value), field, value, f"a list of distinct ids in [0, {self.nodes - 1}]")
        return list(value)

    @property
    def settings(self) -> ClientSettings:
        """The settings from which the run's compressor, downlink and strategy are built, as in an app."""
        values = {name: getattr(self, name) for name in SHORTHAND}
        values |= {name: None for name, unset in _UNSET.items() if values[name] == unset}
        if self.asynchronous:
            values["arrivals"] = {"asynchronous": True, **self.arrivals}
        return ClientSettings.model_construct(**values)

    @property
    def byzantine_partitions(self) -> frozenset[int]:
        """The partition ids of the ``byzantine`` attacking nodes.

        They are the first entries of ``attack.partitions`` if that is set, and otherwise drawn at random from the seed.
        """
        if "partitions" in self.attack.params:
            return frozenset(self.attack.params["partitions"][: self.byzantine])
        order = generator(self.seed, "byzantine").permutation(self.nodes)
        return frozenset(order[: self.byzantine].tolist())

    @property
    def tells_of_attackers(self) -> bool:
        """Whether the strategy's ``trim`` follows the number of Byzantine nodes."""
        return isinstance(self.strategy.params.get("trim"), str) or (not self.app and expects_attackers(self.strategy))

    @property
    def root_partition(self) -> int | None:
        """The partition of the app that the server has as its clean examples, if any."""
        return self.strategy.params.get("root_partition")

    @property
    def subject(self) -> str:
        """The name of what is trained: the built-in problem, or the folder of the user's Flower app."""
        return Path(self.app.path).name if self.app else self.problem.name

    @property
    def asked(self) -> int:
        """The number of nodes sampled per round."""
        return self.sampled or self.nodes

    @property
    def is_timed(self) -> bool:
        """Whether training or transfer times are simulated on a virtual clock."""
        return bool(self.node_seconds or self.node_mbit)

    def seconds_of(self, partition: int, size: int) -> float:
        """Return the simulated seconds that a node needs to train and to transfer ``size`` bytes."""
        given = (values if isinstance(values, list) else [values] for values in (self.node_seconds, self.node_mbit))
        seconds, mbit = (values[min(partition, len(values) - 1)] for values in given)
        return seconds + (8e-6 * size / mbit if mbit else 0.0)

    @classmethod
    def parse(cls, data: Any) -> Self:
        """Build a scenario from a mapping; raise a one-line `ConfigurationError` that names every invalid field."""
        if isinstance(data, Mapping):
            check_keys(data, [*cls.model_fields, TABLE], "a scenario")
        try:
            return cls.model_validate(data)
        except ValidationError as error:
            raise ConfigurationError(one_line(error)) from error

    @classmethod
    def from_toml(cls, path: str | Path, changes: Mapping[str, Any] = MappingProxyType({})) -> Self:
        """Read a scenario file, and apply ``changes``, a mapping of overrides by dotted key.

        Errors are as for `parse`, with the file and line number.
        """
        data = load_toml(path)
        with located(path, changes):
            if "strategies" in data:
                raise ConfigurationError(f"this is a suite, not a scenario: {shell_command('robustcomp', 'compare', path)}")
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
        for name in _HASHED_IF_SET:
            if getattr(self, name) == type(self).model_fields[name].default:
                del fields[name]
        return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()[:16]

    def varied(self, **changes: Any) -> Self:
        """Return a validated copy with some fields replaced."""
        return self.parse({**self.model_dump(), **changes})


def without_table(fields: Any) -> Any:
    """Write the table ``robustcomp`` among a scenario's raw fields in shorthand. Nothing is imported or built."""
    if not isinstance(fields, Mapping) or TABLE not in fields:
        return fields
    others = dict(fields)
    settings = ClientSettings.from_run_config(flatten({TABLE: others.pop(TABLE)}))
    for name in SHORTHAND:
        require(name not in others, name, others.get(name), f"written as {TABLE}.{name} beside the table {TABLE}")
    for name in ("reply", "key", "partial", "uncompressed"):
        value = getattr(settings, name)
        is_default = value == ClientSettings.model_fields[name].default
        require(is_default, f"{TABLE}.{name}", value, "left out of a scenario, because it describes an app's own replies")
    return others | _shorthand(settings)


def default_transport() -> dict[str, Any]:
    """Return the fields of a scenario that compress as an app does by default."""
    fields = _shorthand(ClientSettings())
    return {name: fields[name] for name in ("compressor", "downlink", "error_feedback")}


def _shorthand(settings: ClientSettings) -> dict[str, Any]:
    """Return settings with an app's defaults written out, since those of the shorthand are the paper's."""
    fields = settings.model_dump(include=set(SHORTHAND))
    fields["compressor"] = settings.chosen_compressor.model_dump()
    fields["error_feedback"] = settings.chosen_feedback
    fields["strategy"] = as_in_an_app(settings.strategy).model_dump()
    if settings.downlink.name == "auto" and settings.whole_bits is not None:
        fields["downlink"].setdefault("bits", settings.whole_bits)
    return fields | {name: unset for name, unset in _UNSET.items() if fields[name] is None}


def names_the_default(strategy: Any) -> bool:
    """Whether a strategy's entry, which is not validated yet, is the default defence."""
    try:
        return is_default(Component.model_validate(strategy))
    except ValidationError:
        return False


def check_keys(data: Mapping[str, Any], known: Collection[str], what: str) -> None:
    """Raise `UnknownKeyError` for the first unknown key, suggesting the closest match. ``what`` names ``data`` in errors."""
    for name in data:
        if name not in known:
            hint = did_you_mean(name, known) or f", allowed: {', '.join(known)}"
            raise UnknownKeyError(f"{name} is no field of {what}, got {data[name]!r}{hint}")


def load_toml(path: str | Path) -> dict[str, Any]:
    """Read a TOML file; raise a one-line `ConfigurationError` if it is missing, invalid or empty."""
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
