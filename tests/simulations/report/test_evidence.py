"""An attack that never happened gets no verdict."""

import pytest

from flwr_robustcomp.clients import Schedule
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.apps.run import resolve
from flwr_robustcomp.simulations.comparison.compare import compare
from flwr_robustcomp.simulations.records.caveats import was_never_attacked
from flwr_robustcomp.simulations.report.heatmap import heat_map
from flwr_robustcomp.simulations.report.study import read_study
from flwr_robustcomp.simulations.report.verdicts import judge
from flwr_robustcomp.simulations.report.words import cards, summary
from flwr_robustcomp.simulations.scenario.suite import Suite
from tests.simulations.trial.tiny_app import losses, write_app
from tests.support.effort import effort

pytestmark = pytest.mark.slow

BASE = {"nodes": 8, "rounds": 2, "problem": {"name": "least-squares", "samples": 80, "dimension": 4}}
SCALING = {"name": "scaling", "factor": -100.0}


def test_a_run_counts_as_attacked_exactly_if_the_attack_has_moved_fedavg():
    seen = set()
    for seed in range(effort(12, 200)):
        attack = (SCALING if seed % 3 else {"name": "inner-product"}) | {"fraction": 0.6, "start": 1 + seed % 2}
        honest = Scenario.parse(BASE | {"strategy": "fed-avg", "compressor": "identity", "sampled": 4, "seed": seed})
        attacked = honest.varied(byzantine=1, attack=attack)
        records = run_scenario(attacked)
        is_unmoved = records[-1]["error"] == pytest.approx(run_scenario(honest)[-1]["error"], rel=1e-6)
        assert was_never_attacked(attacked, records) == is_unmoved, seed
        seen.add(is_unmoved)
    assert seen == {True, False}


def test_an_unchanged_app_shows_it_too(tmp_path):
    fields = {"app": {"path": str(write_app(tmp_path))}, "nodes": 3, "strategy": "app", "compressor": "identity"}
    honest = Scenario.parse(resolve(fields))
    for fraction in (1e-9, 1.0):
        attacked = honest.varied(byzantine=1, attack=SCALING | {"fraction": fraction})
        records = run_scenario(attacked)
        assert was_never_attacked(attacked, records) == (losses(records) == losses(run_scenario(honest))) == (fraction < 1)


@pytest.mark.parametrize("real", [[], [SCALING]], ids=["alone", "beside a real attack"])
def test_nobody_withstands_an_attack_that_one_seed_never_met(tmp_path, real):
    rare = next(seed for seed in range(99) if not any(Schedule(fraction=0.5).is_on(round_, seed) for round_ in (1, 2)))
    absent = [{"name": "zero", "start": 3}, {"name": "sign-flip", "fraction": 0.5}]
    fields = {"title": "T", "base": BASE, "strategies": ["fed-avg", "fed-median"], "attacks": [*absent, *real]}
    compare({"a": Suite.parse(fields | {"byzantine": [0, 1], "seeds": [rare, rare + 1]})}, tmp_path, jobs=1)
    (section,) = read_study(tmp_path).sections
    verdicts = judge(section)
    heat = heat_map(section, verdicts)
    assert {cell.setting[1] for cell in heat.cells if cell.verdict == "none" and not cell.best} == {"zero", "sign-flip"}
    assert [attack for _, attack in verdicts.attacks] == [attack["name"] for attack in real]
    assert not {3, 4} & {column for _, column in heat.table.bold} and "worst attack" not in heat.table.header
    said = [*summary(section, verdicts), *(card.words for card in cards(section, verdicts))]
    assert not [line for line in said if "withstand" in line and ("zero" in line or "sign-flip" in line or not real)]
