"""The recipes and attacks of `robustcomp trial`, and the order in which they run.

The order of the runs of `robustcomp trial`. A run is made only if its result could change the verdict. The first stage has the
app, the default and any root. Each further one follows from the results so far:

1. The other defences run if the default loses quality, or if an attack beats it or the recommended recipe. Otherwise none of
   them could be clearly better.
2. Fewer bits run without attack first. They meet the attacks only if they save bytes, without which they are never taken.
3. The recipe that would be recommended repeats on the further seeds. If another one then leads, so does that.
"""

from __future__ import annotations

import functools
import os
import subprocess
import sys
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from flwr_robustcomp.clients.mods.configured import TABLE
from flwr_robustcomp.component import flatten
from flwr_robustcomp.compressors.packing.exact import is_small_model
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.simulations.apps.folder import read_manifest
from flwr_robustcomp.simulations.apps.run import Survey, resolve, roster_of, survey
from flwr_robustcomp.simulations.report.trial import Notes
from flwr_robustcomp.simulations.report.trial_results import PROBES, REPEATS, SUITE, Results
from flwr_robustcomp.simulations.scenario.flower_app import DESCRIBING, PEER, UNCHANGED, FlowerApp
from flwr_robustcomp.simulations.scenario.scenario import without_table
from flwr_robustcomp.simulations.scenario.suite import Suite, SuiteStrategy
from flwr_robustcomp.simulations.trial.diff import app_diff
from flwr_robustcomp.wire.flower.supernode import COMMAND_MODULE

_ATTACKS: list[dict[str, Any]] = [
    {"name": "scaling", "factor": -4.0},
    {"name": "gradient-ascent", "per": "array"},
    {"name": "hidden-ascent"},
]
"""The attacks that `robustcomp trial` runs, from crude to subtle.

The first sends -4 times the update, just within the server's default limit of 5 times the median norm. The second is gradient
ascent, scaled to the norm of an honest update. The third also mimics the inner products of honest updates.
"""

FEWER_BITS: tuple[float | str, ...] = (1, "auto")
"""The values of ``robustcomp.bits`` that `robustcomp trial` tries."""

_EVEN = 1.25
"""Nodes count as equal in size if the largest has at most this many times the examples of the smallest.

Otherwise, `robustcomp trial` also tries weighting the nodes by example counts that are configured on the server.
"""

_UNEQUAL = (
    "The diff's roster names the simulated nodes by their partitions, and a deployed server refuses these. Before you deploy, "
    "name each node by its id or key, with a size that you have checked (docs/guide/defence.md#roster)."
)
_STEERS = " Your largest node has {:.0%} of the examples, so a roster does not protect you if that node attacks."

_TIME_IMPORT = """
import contextlib, numpy, pkgutil, sys, time
with contextlib.suppress(ImportError, AttributeError):
    pkgutil.resolve_name(sys.argv[1])
began = time.process_time()
from flwr_robustcomp import configured_mod
print("\\nimport_seconds", time.process_time() - began)
"""


@dataclass(frozen=True)
class Trial:
    """The plan of `robustcomp trial`: the app, facts from its first round, all recipes on one seed, and the number of seeds.

    ``tables`` has each recipe's table ``robustcomp`` by its label. The suite runs that table, and the diff adds it to the app.
    """

    app: FlowerApp
    facts: Survey
    suite: Suite
    seeds: int
    tables: Mapping[str, Mapping[str, Any]]

    @property
    def may_use_fewer_bits(self) -> bool:
        """Whether the app could go below two bits."""
        return not self.facts.private and not is_small_model([(self.facts.dimension,)])

    def with_bits(self, recipe: str, bits: float | str) -> Trial:
        """Return the plan with one more recipe: the named one at other bits."""
        label, table = label_of(recipe, bits), {**self.tables[recipe], "bits": bits}
        added = SuiteStrategy.model_validate(_entry(label, table))
        suite = self.suite.model_copy(update={"strategies": [*self.suite.strategies, added]})
        return replace(self, suite=suite, tables={**self.tables, label: table})

    def repeats(self, recipes: Collection[str], attack: str) -> Suite:
        """Plan the runs on further seeds: the unchanged app and the named configurations, with and without ``attack``."""
        unchanged, *others = self.suite.strategies
        suite = self.suite.model_copy(
            update={
                "title": "Further seeds",
                "strategies": [unchanged, *(recipe for recipe in others if recipe.label in recipes)],
                "attacks": [component for component in self.suite.attacks if component.name == attack],
                "seeds": list(range(1, self.seeds)),
            }
        )
        return _with_honest_root(suite)

    def notes(self, requirement: str | None) -> Notes:
        """Return the source diff and any caveat for each plugin configuration, and the plugin's measured import time.

        ``requirement`` is the requirement string for this package that the diffs add to the app's dependencies; None adds none.
        """
        notes, sizes = Notes(import_seconds=_import_seconds()), self.facts.examples.values()
        for recipe, scenario in {cell.group.strategy: cell.scenario for cell in self.suite.cells()}.items():
            if scenario.strategy.name == UNCHANGED or scenario.root_partition is not None:
                continue
            settings = flatten({TABLE: self.tables[recipe]})
            if roster := roster_of(self.app, scenario):
                settings["robustcomp.strategy.roster"], notes.caveats[recipe] = roster, _UNEQUAL
                if (largest := max(sizes, default=0) / max(1, sum(sizes))) > _EVEN * max(0.2, 1 / scenario.nodes):
                    notes.caveats[recipe] += _STEERS.format(largest)
            settings |= {key: value for key, value in self.app.run_config.items() if key in DESCRIBING}
            try:
                notes.diffs[recipe] = app_diff(Path(self.app.path), self.facts.sources, settings, requirement)
            except ConfigurationError as error:
                notes.caveats[recipe] = (
                    f"There is no diff: {error}. Follow docs/guide/start.md, with the run config {settings}."
                )
        return notes


def label_of(recipe: str, bits: float | str) -> str:
    """Return the label of a recipe at other bits."""
    return f"{recipe}-{bits}-bits".removeprefix("default-")


def plan(app: dict[str, Any], nodes: int, seeds: int, *, search: bool = False, root_partition: int | None = None) -> Trial:
    """Run an app's first round, and choose the plugin configurations to try on it. ``app`` holds `FlowerApp`'s fields.

    ``search`` adds the attack that adapts to each of them. ``root_partition`` adds a recipe whose server has that partition
    as its clean examples.
    """
    require(nodes >= 3, "nodes", nodes, "at least 3, which a defence needs")
    require(seeds >= 1, "seeds", seeds, "at least 1")
    require(root_partition in (None, *range(nodes)), "root-partition", root_partition, f"in [0, {nodes - 1}]")
    base = resolve({"app": app, "nodes": nodes})
    resolved = FlowerApp(**base["app"])
    facts = survey(resolved, nodes)
    require(facts.sampled >= 3, "nodes", nodes, f"so many that a round trains the 3 that a defence needs, not {facts.sampled}")
    allowed = f"left out with {facts.strategy}, whose privacy guarantee it would void"
    require(root_partition is None or not facts.private, "root-partition", root_partition, allowed)
    byzantine, attacks = max(1, nodes // 5), [*_ATTACKS, {"name": "search"}] if search else _ATTACKS
    if facts.sampled < nodes:  # a strategy may never choose some nodes, and an attacker among them would show nothing
        first, *others = (node for node in facts.first_sample if node != root_partition)
        partitions = [first, *(node for node in range(nodes) if node not in (*facts.first_sample, root_partition)), *others]
        attacks = [{**attack, "partitions": partitions[:byzantine]} for attack in attacks]
    tables = _recipes(facts, root_partition)
    recipes = [_entry(label, table) for label, table in tables.items()]
    peers = [] if facts.private else [{"label": "FedTrimmedAvg", "name": UNCHANGED, **PEER}]
    suite = {
        "title": f"Trial of {read_manifest(Path(resolved.path), {}).name}",
        "base": base,
        "strategies": [{"label": f"your {facts.strategy}", "name": UNCHANGED}, *recipes, *peers],
        "attacks": attacks,
        "byzantine": [0, byzantine],
    }
    return Trial(resolved, facts, _with_honest_root(Suite.parse(suite)), seeds, tables)


def _with_honest_root(suite: Suite) -> Suite:
    """Choose other attackers for all recipes if a seed draws the server's partition. Otherwise, recorded runs stay valid."""
    for scenario in (cell.scenario for cell in suite.cells()):
        if scenario.root_partition in scenario.byzantine_partitions:
            partitions = [node for node in range(scenario.nodes) if node != scenario.root_partition][: scenario.byzantine]
            attacks = [attack.model_copy(update={"partitions": partitions}) for attack in suite.attacks]
            return suite.model_copy(update={"attacks": attacks})
    return suite


def _entry(label: str, table: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe as a suite's strategy. No default of its rule is written out, since the app's strategy may change it."""
    fields = without_table({TABLE: table})
    name = fields.pop("strategy")["name"]
    return {"label": label, "name": name, **fields, **table.get("strategy", {})}


def _recipes(facts: Survey, root_partition: int | None) -> dict[str, dict[str, Any]]:
    """Return the table ``robustcomp`` of each recipe, by its label."""
    uncompressed = {"compressor": "identity"}
    if facts.private:  # other filters, rules and weights would void its guarantee
        return {"default": {}, "uncompressed": uncompressed, "unfiltered": {"strategy": {"trim": 0}}}
    tables: dict[str, dict[str, Any]] = {"default": {}}
    sizes = facts.examples.values()
    if max(sizes, default=0) > _EVEN * min(sizes, default=0):
        tables["roster"] = {"strategy": {"roster": True}}
    if root_partition is not None:
        tables["root"] = {"strategy": {"root_partition": root_partition}}
    tables["uncompressed"] = uncompressed
    tables["sparse"] = {"compressor": {"name": "top-k", "ratio": 0.025, "values": "eden"}, "downlink": "auto"}
    if facts.sampled >= 5:  # as Krum needs; it also works where honest updates are nearly orthogonal
        tables["sparse"]["strategy"] = {"filters": "multi-krum"}
    # NormThreshold has no server optimiser; the filter "norm" is the same rule.
    threshold = {"filters": "norm"} if facts.has_optimiser else {"name": "norm-threshold"}
    tables["norm-threshold"] = {"compressor": "l1-sign", "strategy": {**threshold, "trim": 0.2}}
    return tables


@functools.cache
def _import_seconds() -> float:
    """Return the processor time that the plugin adds to the start of a ClientApp's process."""
    command = [sys.executable, "-c", _TIME_IMPORT, COMMAND_MODULE]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    child = subprocess.run(command, env=environment, capture_output=True, errors="replace", check=False)
    _, marker, rest = child.stdout.rpartition("\nimport_seconds ")
    if not marker:
        reason = child.stderr.strip().rpartition("\n")[2]
        raise ConfigurationError(f"the plugin cannot be imported in a process of its own: {reason}")
    return float(rest.split()[0])


_FIRST = ("default", "root")


@dataclass(frozen=True)
class Stage:
    """A stage of a trial, with all that the earlier ones have decided.

    Attributes
    ----------
    title, suite : str
        What the stage adds, in words, and the name of the one of its `suites` that it runs.
    is_thorough : bool
        Whether every recipe runs under every attack, also if the verdict does not need it.
    rivals : frozenset of str
        The labels of the other defences, until they run.
    probes : tuple of str
        The labels of the recipes with fewer bits that have run without attack only.
    repeated : frozenset of str
        The labels of the recipes that run on the further seeds, without attack and under ``attack``.
    """

    trial: Trial
    title: str
    suite: str
    is_thorough: bool
    rivals: frozenset[str]
    probes: tuple[str, ...] = ()
    repeated: frozenset[str] = frozenset()
    attack: str = ""

    @property
    def suites(self) -> dict[str, Suite]:
        """The runs up to this stage, by the names that the report knows."""
        plan = self.trial.suite
        unchanged, *recipes = plan.strategies
        attacked = [recipe for recipe in recipes if recipe.label not in (*self.rivals, *self.probes)]
        probed = [recipe for recipe in recipes if recipe.label in self.probes]
        without_attack = {"title": "Fewer bits", "byzantine": [0], "expected_without_attack": max(plan.byzantine)}
        return {
            SUITE: plan.model_copy(update={"strategies": [unchanged, *attacked]}),
            PROBES: plan.model_copy(update={"strategies": [unchanged, *probed], **without_attack}),
            **({REPEATS: self.trial.repeats(self.repeated, self.attack)} if self.repeated else {}),
        }

    def next(self, results: Results | None) -> Stage | None:
        """Return the stage that the results of this one call for; None if the verdict is settled."""
        if self.rivals and (results is None or results.unfinished or (results.learns and _is_open(results))):
            return replace(self, title="other recipes", suite=SUITE, rivals=frozenset())
        if results is None or not results.learns:
            return None
        return self._attacking_a_probe(results) or self._with_fewer_bits(results) or self._with_more_seeds(results)

    def _attacking_a_probe(self, results: Results) -> Stage | None:
        futile = {recipe.name for recipe in results.futile}
        for label in self.probes:
            if label not in futile:
                return replace(self, title=label, suite=SUITE, probes=tuple(other for other in self.probes if other != label))
        return None

    def _with_fewer_bits(self, results: Results) -> Stage | None:
        if results.unfinished or not self.trial.may_use_fewer_bits:
            return None
        recipe = results.best_defence(hoping=True)
        if recipe.bits is None:  # further seeds may still favour the default
            recipe = results.recipes[0]
        planned = {strategy.label for strategy in self.trial.suite.strategies}
        bits = next((bits for bits in FEWER_BITS if label_of(recipe.name, bits) not in planned), None)
        if recipe.bits is None or bits is None or not results.invites_fewer_bits(recipe):
            return None
        trial, label = self.trial.with_bits(recipe.name, bits), label_of(recipe.name, bits)
        if self.is_thorough:
            return replace(self, trial=trial, title=label, suite=SUITE)
        return replace(self, trial=trial, title=f"{label} without attack", suite=PROBES, probes=(*self.probes, label))

    def _with_more_seeds(self, results: Results) -> Stage | None:
        default, finalists = results.recipes[0], [results.best(hoping=True), *results.rooted]
        if not self.rivals or results.rooted:  # the verdict compares them with these
            finalists += [default, results.best_defence(hoping=True)]
        repeated = self.repeated.union(recipe.name for recipe in finalists)
        if self.trial.seeds == 1 or repeated == self.repeated:
            return None
        attack = self.attack or results.worst_attack(default)
        return replace(self, title="further seeds", suite=REPEATS, repeated=repeated, attack=attack)


def first_stage(trial: Trial, *, is_thorough: bool = False) -> Stage:
    """Return the stage with which a trial begins."""
    _, *recipes = trial.suite.strategies
    rivals = frozenset(str(recipe.label) for recipe in recipes if recipe.label not in _FIRST and not is_thorough)
    return Stage(trial, "first seed", SUITE, is_thorough, rivals)


def _is_open(results: Results) -> bool:
    """Whether another defence could be recommended, or be named as doing better."""
    default = results.recipes[0]
    return bool(results.findings(default) != {"level"} or results.lost(default) or results.lost(results.best(hoping=True)))
