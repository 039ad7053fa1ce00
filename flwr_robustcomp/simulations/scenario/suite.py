"""`Suite`: a grid of strategies, compressors, attacks, Byzantine counts, seeds and swept fields."""

from __future__ import annotations

import functools
import itertools
import json
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import Any, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, StrictInt, ValidationError, field_validator, model_validator

from flwr_robustcomp._internal.shell import shell_command
from flwr_robustcomp.clients.mods.configured import TABLE
from flwr_robustcomp.component import Component, flatten, one_line, parameters_of
from flwr_robustcomp.compressors import CHOICES, COMPRESSORS
from flwr_robustcomp.compressors.packing import OWN_COMPRESSOR, Granularity
from flwr_robustcomp.errors import ConfigurationError, did_you_mean, require
from flwr_robustcomp.simulations.scenario.baselines import own_parts, runs_alone, trim_word
from flwr_robustcomp.simulations.scenario.files import changed, located
from flwr_robustcomp.simulations.scenario.flower_app import UNCHANGED
from flwr_robustcomp.simulations.scenario.scenario import (
    Scenario,
    check_keys,
    default_transport,
    load_toml,
    names_the_default,
    without_table,
)
from flwr_robustcomp.simulations.scenario.unused import check_reach, unused_settings
from flwr_robustcomp.strategies.names import filter_parameters, spelled_out
from flwr_robustcomp.strategies.registry import STEPS, STRATEGIES, settable
from flwr_robustcomp.wire.downlink import DOWNLINKS

_LISTS = {"strategy": "strategies", "compressor": "compressors", "attack": "attacks", "seed": "seeds"}


def checked_sweep(table: Any) -> dict[str, list[Any]]:
    """Return a suite's ``sweep`` with dotted keys; `ConfigurationError` unless each names a field and lists distinct values."""
    require(isinstance(table, Mapping), "sweep", table, "a table, such as { problem.alpha = [0.1, 1.0] }")
    sweep = flatten(table)
    for key, values in sweep.items():
        field = key.partition(".")[0]
        if field not in Scenario.model_fields:
            hint = did_you_mean(field, Scenario.model_fields)
            raise ConfigurationError(f"sweep.{key} is no field of a scenario, as problem.alpha and compressor.bits are{hint}")
        if key.removesuffix(".name") in _LISTS:
            raise ConfigurationError(f"sweep.{key} must be given as the suite's list {_LISTS[field]}, got {values!r}")
        require(field != "app" or key.startswith("app.run_config."), f"sweep.{key}", values, "a key of app.run_config")
        is_list = isinstance(values, list) and 0 < len(values) == len(set(map(shown, values)))
        require(is_list, f"sweep.{key}", values, "a list of distinct values")
    return sweep


def shown(value: Any) -> str:
    """Return a swept value as text."""
    return value if isinstance(value, str) else json.dumps(value, default=str, ensure_ascii=False)


def with_value(fields: Mapping[str, Any], key: str, value: Any) -> dict[str, Any] | None:
    """Return a scenario's fields with a swept value; None if the key is a parameter that this run's component lacks."""
    field, _, inner = key.partition(".")
    current = fields.get(field, Scenario.model_fields[field].default)
    if isinstance(current, Component):
        current = current.model_dump()
    if field == "app" and isinstance(current, str):
        current = {"path": current}
    name = current.get("name") if isinstance(current, Mapping) else current
    if inner and not takes(field, str(name), inner.partition(".")[0]):
        return None
    return changed({**fields, field: current}, {key: value})


@functools.lru_cache(maxsize=1024)
def takes(field: str, name: str, parameter: str) -> bool:
    """Whether a component has a parameter. Problems, attacks and users' classes are taken to, so that none is imported."""
    if parameter == "name":
        return True
    if (field, name) in (("strategy", UNCHANGED), ("privacy", "none")):
        return False
    if field == "strategy" and (rule := spelled_out(Component(name=name))).name in STRATEGIES:
        if parameter in filter_parameters(name):
            return True
        name = rule.name
        return any(known.name == parameter for known in settable(name)) or (parameter == "trim" and bool(trim_word(name)))
    registries: dict[str, Mapping[str, Any]] = {
        "compressor": {**COMPRESSORS, **CHOICES},
        "downlink": DOWNLINKS,
        "step": STEPS,
    }
    factory = registries.get(field, {}).get(name)
    return factory is None or any(known.name == parameter for known in parameters_of(factory))


NO_ATTACK = "none"

_MAX_CELLS = 100_000

_AXES = {"strategy": "strategies", "compressor": "compressors", "attack": "attacks", "byzantine": "byzantine", "seed": "seeds"}
"""Maps each setting that a comparison varies between runs to the key that lists its values, such as ``seed`` to ``seeds``."""

_OWN_FIELDS = (
    *("error_feedback", "granularity", "client_momentum", "double_momentum", "page_probability"),
    *("privacy", "root_samples", "downlink", "step", "policy", "arrivals", "asynchronous", "rounds"),
)
"""The run settings that each strategy in a comparison (suite) may override for its own runs."""


@dataclass(frozen=True, order=True)
class Group:
    """One combination of Byzantine count, attack, compressor and strategy: a row of the results table, run once per seed."""

    byzantine: int
    attack: str
    compressor: str
    strategy: str


@dataclass(frozen=True)
class SuiteCell:
    """One run of a comparison: its full configuration, and the row of the results table that it belongs to."""

    group: Group
    scenario: Scenario
    point: str = ""  # the values of the swept fields, in words
    swept: tuple[str, ...] = ()  # those of these fields that apply to this run

    def __hash__(self) -> int:
        """Hash what tells a suite's runs apart; a scenario may have lists."""
        return hash((self.group, self.point, self.scenario.seed))

    @property
    def name(self) -> str:
        """The run's name for files and lists: Byzantine count and attack, compressor, strategy and seed, joined by slashes."""
        group = self.group
        name = f"{group.byzantine} {group.attack}/{group.compressor}/{group.strategy}/seed {self.scenario.seed}"
        return f"{self.point}/{name}" if self.point else name


class SuiteStrategy(Component):
    """A strategy in a comparison, with optional overrides of the base scenario.

    An app's table ``robustcomp`` may stand in the place of its name, and then sets the same fields as in a `Scenario`.

    Attributes
    ----------
    label : str, optional
        Its name in tables and plots; by default the strategy's name. Parts of our defence that run with a baseline are added.
    compressor : Component, optional
        The only compressor to run it with; by default each of the suite's.
    error_feedback, granularity, client_momentum, double_momentum, page_probability
        Overrides of the `Scenario` fields of these names.
    privacy, root_samples, downlink, step, policy, arrivals, asynchronous, rounds
        Further such overrides.
    problem : dict
        Overrides of the problem's parameters, such as ``training`` for Newton directions.
    """

    label: str | None = None
    compressor: Component | None = None
    error_feedback: bool | Literal["auto"] | None = None
    granularity: Granularity | None = None
    client_momentum: float | None = None
    double_momentum: bool | None = None
    page_probability: float | None = None
    privacy: Component | None = None
    root_samples: int | None = None
    downlink: Component | None = None
    step: Component | None = None
    problem: dict[str, Any] = Field(default_factory=dict)
    asynchronous: bool | None = None
    rounds: int | None = None
    policy: dict[str, Any] | None = None
    arrivals: dict[str, Any] | None = None

    @model_validator(mode="before")
    @classmethod
    def _from_an_app_table(cls, entry: Any) -> Any:
        if not isinstance(entry, Mapping):
            return entry
        if TABLE not in entry:
            require("name" in entry, "a strategy", dict(entry), f"a table with a name, or with an app's table {TABLE}")
            return entry
        fields = without_table(entry)
        strategy = fields.pop("strategy")
        for key in strategy:
            require(key not in entry, f"strategy.{key}", entry.get(key), f"given once, as {TABLE}.strategy.{key}")
        return fields | strategy

    def sets(self, key: str) -> bool:
        """Whether the strategy has its own value for a scenario's dotted field."""
        own = flatten({**self.model_dump(exclude_none=True), "strategy": self.params})
        return key in own or f"{key}.name" in own


class Suite(BaseModel):
    """A comparison that runs every combination of strategies, compressors, attacks, Byzantine counts and seeds.

    Attributes
    ----------
    title : str
        The title of the table and the plot.
    base : dict
        Fields of `Scenario` that all runs share. Setting ``attack``, say, here is short for ``attacks`` with one entry.
    strategies : list of SuiteStrategy
        The strategies to compare, at least one.
    compressors : list of Component
        Used by the strategies that specify no compressor. Without this list, the default defence compresses as in an app.
    attacks : list of Component
        Each is run with every positive Byzantine count.
    byzantine : list of int
        The numbers of Byzantine nodes; 0 is run once, without attack.
    expected_without_attack : int, optional
        The number of Byzantine nodes that the rules expect in the runs without attack; by default the largest of the others.
    seeds : list of int
        Each gives one run of every combination.
    sweep : dict
        Further fields of the scenario, each with a list of values, as in ``sweep.problem.alpha = [0.1, 1.0]``.

    Notes
    -----
    A suite has at most 100,000 runs. If ``base`` sets ``attack`` and the list ``attacks`` is also given, the list must contain
    that value; likewise for the other lists. Tables in TOML and in ``--set`` nest at most 32 deep.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    title: str
    base: dict[str, Any] = Field(default_factory=dict)
    strategies: list[SuiteStrategy] = Field(min_length=1)
    compressors: list[Component] = Field(default=[Component(name="l1-sign")], min_length=1)
    attacks: list[Component] = Field(default=[Component(name="gaussian-noise")], min_length=1)
    byzantine: list[StrictInt] = Field(default=[0], min_length=1)
    expected_without_attack: StrictInt | None = Field(default=None, ge=0)
    seeds: list[StrictInt] = Field(default=[0], min_length=1)
    sweep: dict[str, list[Any]] = Field(default_factory=dict)

    @field_validator("sweep", mode="before")
    @classmethod
    def _dotted(cls, table: Any) -> Any:
        return checked_sweep(table)

    @model_validator(mode="before")
    @classmethod
    def _axes_of_the_base(cls, data: Any) -> Any:
        return _with_default_transport(_with_axes(data))

    @classmethod
    def from_toml(cls, path: str | Path, changes: Mapping[str, Any] = MappingProxyType({})) -> Self:
        """Read and validate a suite file, without building any component.

        Parameters
        ----------
        path : str or Path
            The file.
        changes : mapping of str to object
            Overrides by dotted key; a key that is no suite field applies to the base scenario. ``attack`` replaces the list
            ``attacks``, ``attack.factor`` changes all its entries, and ``attacks.0.factor`` the first.
            ``robustcomp.bits`` changes every such table. ``strategy.trim`` changes the strategies that take it.
            An override that changes no run is refused.

        Raises
        ------
        ConfigurationError
            Naming the file, the line, every bad field, its value and what is allowed.
        """
        data = load_toml(path)
        with located(path, changes):
            if not data.keys() & {"strategies", "base"} and data.keys() & Scenario.model_fields:
                raise ConfigurationError(f"this is a scenario, not a suite: {shell_command('robustcomp', 'run', path)}")
            suite = cls._changed(data, changes)
            check_reach(changes, lambda chosen: cls._changed(data, chosen)._runs())
            return suite

    @classmethod
    def _changed(cls, data: Mapping[str, Any], changes: Mapping[str, Any]) -> Self:
        fields = dict(_with_axes(data))
        for key, value in changes.items():
            sweep = checked_sweep(fields.get("sweep", {}))
            if (swept := key.removeprefix("base.")) in sweep:
                fields["sweep"] = sweep | {swept: value if isinstance(value, list) else [value]}
            else:
                fields = changed(fields, cls._as_suite_change(key, value, fields.get("strategies")))
        return cls.parse(fields)

    def _runs(self) -> list[tuple[str, Scenario]]:
        return [(f"{self.title}/{cell.name}", cell.scenario) for cell in self.cells()]

    @classmethod
    def _as_suite_change(cls, key: str, value: Any, strategies: Any) -> dict[str, Any]:
        field, dot, rest = key.removeprefix("base.").partition(".")
        entries = strategies if field == TABLE and isinstance(strategies, list) else []
        if with_table := [index for index, entry in enumerate(entries) if isinstance(entry, Mapping) and TABLE in entry]:
            return {f"strategies.{index}.{TABLE}{dot}{rest}": value for index in with_table}
        if field == "strategy" and rest and isinstance(strategies, list):
            names = [str(entry.get("name") if isinstance(entry, Mapping) else entry) for entry in strategies]
            parameter = rest.partition(".")[0]
            takers = [index for index, name in enumerate(names) if takes(field, name, parameter)]
            if takers and parameter not in SuiteStrategy.model_fields:
                return {f"strategies.{index}.{rest}": value for index in takers}
        if field in _AXES:
            return {_AXES[field] + dot + rest: value if rest or isinstance(value, list) else [value]}
        return {key if key.split(".")[0] in cls.model_fields else f"base.{key}": value}

    @classmethod
    def parse(cls, data: Mapping[str, Any]) -> Self:
        """Build a suite from a mapping and validate all its scenarios; raise a one-line `ConfigurationError` if invalid."""
        check_keys(data, cls.model_fields, "a suite")
        try:
            suite = cls.model_validate(data)
        except ValidationError as error:
            raise ConfigurationError(one_line(error)) from error
        # These checks are for a suite that is to run. A report takes a recorded one as it is.
        for field, axis in _AXES.items():
            allowed = f"left out or among the list {axis}, which says what runs"
            require(field not in suite.base, f"base.{field}", suite.base.get(field), allowed)
        is_twice = "byzantine" in suite.sweep and suite.byzantine != [0]
        require(not is_twice, "byzantine", suite.byzantine, "left out beside sweep.byzantine")
        used = {key for cell in suite.cells() for key in cell.swept}
        for key, values in suite.sweep.items():
            require(key in used, f"sweep.{key}", values, "a parameter that some run has, and that its strategy does not set")
        return suite

    def points(self) -> list[Self]:
        """Return a suite for each combination of the swept values; without a sweep, this one."""
        points = []
        for values in itertools.product(*self.sweep.values()):
            sweep = {key: [value] for key, value in zip(self.sweep, values, strict=True)}
            points.append(self.model_copy(update={"sweep": sweep, "expected_without_attack": self._expected}))
        return points

    @property
    def swept(self) -> dict[str, Any]:
        """The value of each swept field, in one of the `points`."""
        return {key: values[0] for key, values in self.sweep.items()}

    @property
    def point(self) -> str:
        """These values in words."""
        return ", ".join(f"{key} = {shown(value)}" for key, value in self.swept.items())

    @property
    def heading(self) -> str:
        """The title of one of the `points`."""
        return f"{self.title}, {self.point}" if self.sweep else self.title

    @property
    def _counts(self) -> list[int]:
        return self.sweep.get("byzantine", self.byzantine)

    @property
    def _expected(self) -> int:
        if self.expected_without_attack is None:
            return max((count for count in self._counts if isinstance(count, int)), default=0)
        return self.expected_without_attack

    @property
    def size(self) -> int:
        """The number of runs, computed without creating them."""
        settings = sum(len(self.attacks) if count else 1 for count in self._counts)
        pairs = sum(len(self._compressors_of(strategy)) for strategy in self.strategies)
        points = math.prod(len(values) for key, values in self.sweep.items() if key != "byzantine")
        return points * pairs * settings * len(self.seeds)

    def cells(self) -> list[SuiteCell]:
        """Return every run, in the order of the file."""
        if self.size > _MAX_CELLS:
            raise ConfigurationError(f"suite must have at most {_MAX_CELLS:,} runs, got {self.size:,}: its lists multiply")
        return [cell for point in self.points() for cell in point._cells()]

    def _cells(self) -> list[SuiteCell]:
        names = [Counter(component.name for component in axis) for axis in (self.strategies, self.compressors, self.attacks)]
        combinations = [
            (strategy, compressor, byzantine, attack)
            for strategy in self.strategies
            for compressor in self._compressors_of(strategy)
            for byzantine in self._counts
            for attack in (self.attacks if byzantine else self.attacks[:1])
        ]
        cells = [self._cell(*combination, seed, names) for combination in combinations for seed in self.seeds]
        for (group, seed), count in Counter((cell.group, cell.scenario.seed) for cell in cells).items():
            if count > 1:  # it would be averaged over as if it were another seed
                raise ConfigurationError(f"suite must hold every combination once, got {group} with seed {seed} {count} times")
        return cells

    def unused_settings(self) -> list[str]:
        """Return a warning for each setting that has no effect on any run."""
        overridden = [
            f"base.{field}"
            for field in _OWN_FIELDS
            if field in self.base and all(getattr(strategy, field) is not None for strategy in self.strategies)
        ]
        overridden += [
            f"base.problem.{name}"
            for name in self._base_problem()
            if all(name in strategy.problem for strategy in self.strategies) and "problem" in self.base
        ]
        if "compressors" in self.model_fields_set:
            running = [compressor for strategy in self.strategies for compressor in self._compressors_of(strategy)]
            overridden += [f"compressor {compressor.name!r}" for compressor in self.compressors if compressor not in running]
        lines = [f"{setting} has no effect: every strategy has its own" for setting in overridden]
        lines += [f"base.{key} has no effect: the sweep sets it" for key in flatten(self.base) if key in self.sweep]
        return lines + unused_settings(cell.scenario for cell in self.cells())

    def _base_problem(self) -> dict[str, Any]:
        return Scenario.parse({"problem": self.base["problem"]} if "problem" in self.base else {}).problem.model_dump()

    def _compressors_of(self, strategy: SuiteStrategy) -> Sequence[Component]:
        """Return a strategy's compressors: the one configured for it, else the only kind it supports, else the suite's."""
        if strategy.compressor:
            return [strategy.compressor]
        required = {**OWN_COMPRESSOR, UNCHANGED: "identity"}.get(strategy.name)
        if required is None:
            return self.compressors
        return [compressor for compressor in self.compressors if compressor.name == required] or [Component(name=required)]

    def _cell(
        self,
        strategy: SuiteStrategy,
        compressor: Component,
        byzantine: int,
        attack: Component,
        seed: int,
        names: Sequence[Counter[str]],
    ) -> SuiteCell:
        fields: dict[str, Any] = {
            **self.base,
            "strategy": {"name": strategy.name, **strategy.params},
            "compressor": compressor.model_dump(),
            "byzantine": byzantine,
            "seed": seed,
        }
        if "attacks" in self.model_fields_set:  # a default that goes unused is worth no warning
            fields["attack"] = attack.model_dump()
        for field in _OWN_FIELDS:
            if (override := getattr(strategy, field)) is not None:
                fields[field] = override
        if strategy.problem:
            fields["problem"] = self._base_problem() | strategy.problem
        used = []
        for key, value in self.swept.items():
            is_idle = key.startswith("attack.") and not byzantine
            varied = None if is_idle or strategy.sets(key) else with_value(fields, key, value)
            if varied is not None:
                fields = varied
                used.append(key)
        scenario = Scenario.parse(fields)
        if self._expected and not (byzantine or scenario.expected_attackers) and scenario.tells_of_attackers:
            scenario = Scenario.parse(fields | {"expected_attackers": self._expected})
        strategies, compressors, attacks = names
        group = Group(
            byzantine,
            _label(attack, attacks) if byzantine else NO_ATTACK,
            _label(compressor, compressors),
            _with_own_parts(strategy.label or _label(strategy, strategies), strategy, scenario),
        )
        return SuiteCell(group, scenario, self.point, tuple(used))


def _with_axes(data: Any) -> Any:
    """Return a comparison's raw settings with single values turned into lists: ``base.attack`` becomes ``attacks``, and so on.

    If that list already exists and lacks the value, the value stays in ``base`` and is rejected later.
    """
    if not isinstance(data, Mapping) or not isinstance(data.get("base"), Mapping):
        return data
    suite, base = dict(data), dict(data["base"])
    if TABLE in base:
        allowed = f'in an entry of strategies, as in {{ label = "mine", {TABLE} = {{ bits = 1 }} }}, if the suite lists any'
        require("strategies" not in suite, f"base.{TABLE}", base[TABLE], allowed)
        suite["strategies"] = [{TABLE: base.pop(TABLE)}]
    for field, axis in _AXES.items():
        if field in base:
            values = suite.setdefault(axis, [base[field]])
            if isinstance(values, list) and base[field] in values:
                del base[field]
    return {**suite, "base": base}


def _with_default_transport(data: Any) -> Any:
    """Let the default defence compress as in an app, if a comparison's raw settings name no compressor for it."""
    if not isinstance(data, Mapping) or "compressors" in data or not isinstance(data.get("strategies"), list):
        return data
    shared = {key for table in (data.get("base"), data.get("sweep")) if isinstance(table, Mapping) for key in table}
    transport = {field: value for field, value in default_transport().items() if field not in shared}
    strategies = []
    for entry in data["strategies"]:
        table = {"name": entry} if isinstance(entry, str) else entry
        is_bare = isinstance(table, dict) and "compressor" not in table and names_the_default(table)
        strategies.append(transport | table if is_bare else entry)
    return {**data, "strategies": strategies}


def _with_own_parts(label: str, strategy: SuiteStrategy, scenario: Scenario) -> str:
    """Add to a baseline's label what runs with it of our defence. The label of a recipe for an app stays as it is given."""
    parts = own_parts(scenario.strategy)
    if scenario.app:
        parts = None if strategy.label else "length screen" if runs_alone(scenario.strategy) else parts
    return label if parts is None or parts in label else f"{label} + {parts}"


def _label(component: Component, names: Counter[str]) -> str:
    """Return a component's display name, with its parameters if ``names`` counts several components of that name."""
    if component.params and names[component.name] > 1:
        return f"{component.name} ({', '.join(f'{key} {value}' for key, value in component.params.items())})"
    return component.name
