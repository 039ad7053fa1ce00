"""The order of the runs of `robustcomp trial`. A run is made only if its result could change the verdict.

The first stage has the app, the default and any root. Each further one follows from the results so far:

1. The other defences run if the default loses quality, or if an attack beats it or the recommended recipe. Otherwise none of
   them could be clearly better.
2. Fewer bits run without attack first. They meet the attacks only if they save bytes, without which they are never taken.
3. The recipe that would be recommended repeats on the further seeds. If another one then leads, so does that.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from flwr_robustcomp.simulations.report.trial_results import PROBES, REPEATS, SUITE, Results
from flwr_robustcomp.simulations.scenario.suite import Suite
from flwr_robustcomp.simulations.trial.plan import FEWER_BITS, Trial, label_of

__all__ = ["Stage", "first_stage"]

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
