"""The runs that a trial leaves out change no verdict."""

import random
from dataclasses import replace

import pytest

from flwr_robustcomp.simulations.report.section import Run, Section, Study
from flwr_robustcomp.simulations.report.trial import verdict_of
from flwr_robustcomp.simulations.report.trial_results import results_of
from flwr_robustcomp.simulations.trial.plan import first_stage, plan
from tests.simulations.trial.tiny_app import write_app
from tests.support.effort import effort

BYTES = {"default": 1000, "1-bits": 500, "auto-bits": 100}


@pytest.fixture(scope="module")
def trial(tmp_path_factory):
    planned = plan({"path": str(write_app(tmp_path_factory.mktemp("app"))), "run_config": {"rounds": 2}}, nodes=5, seeds=2)
    suite = planned.suite.model_copy(update={"attacks": planned.suite.attacks[:2]})
    return replace(planned, suite=suite, facts=replace(planned.facts, dimension=10**6))


def outcome(trial, folder, accuracy, size=BYTES.get, **options):
    """Follow a trial with made-up accuracies by recipe, attack and seed. Return its verdict, and the runs that it made."""
    (folder / "app.json").write_text('{"import_seconds": 0}')

    def run(cell):
        name, attack = cell.group.strategy, cell.group.attack
        sent = 10**5 * (size(name) or 16_000)
        last = {"round": 2, "score": accuracy(name, attack, cell.scenario.seed), "bytes": sent, "link_bytes": sent}
        return Run(cell, [{"round": 0}, {"round": 1, "score": 0.1}, last | {"exchanges": 1}], {})

    stage = first_stage(trial, **options)
    while stage:
        cells = {name: suite.cells() for name, suite in stage.suites.items()}
        sections = [Section(name, name, own, [*map(run, own)], {}, "score", "higher", 1, {}) for name, own in cells.items()]
        study = Study(folder, sections, [])
        stage = stage.next(results_of(study))
    runs = {(cell.group.strategy, cell.group.attack, cell.scenario.seed) for own in cells.values() for cell in own}
    return verdict_of(study), runs


def only_the_app_is_harmed(name, attack, seed):
    return 0.2 if name.startswith("your") and attack != "none" else 0.9


@pytest.mark.slow
def test_the_verdict_is_that_of_all_runs(trial, tmp_path):
    recommended = set()
    for example in range(effort(25, 500)):

        def accuracy(name, attack, seed, example=example):
            levels = [0.9] if name.startswith("your") and attack == "none" else [0.9] * 8 + [0.895, 0.86, 0.5, 0.2]
            return random.Random(f"{example} {name} {attack}").choice(levels)

        def size(name, example=example):
            return random.Random(f"{example} {name}").choice([BYTES[name], 1000]) if name in BYTES else None

        (short, made), (whole, every) = (outcome(trial, tmp_path, accuracy, size, is_thorough=flag) for flag in (False, True))
        assert (short.recipe, short.headline, short.findings) == (whole.recipe, whole.headline, whole.findings)
        assert made <= every
        recommended.add(short.recipe)
    assert {"default", "1-bits", "roster"} <= recommended


def test_a_default_that_holds_needs_no_rival_and_bits_that_save_nothing_meet_no_attack(trial, tmp_path):
    verdict, runs = outcome(trial, tmp_path, only_the_app_is_harmed, (BYTES | {"auto-bits": 990}).get)
    assert verdict.recipe == "1-bits"
    assert {name for name, *_ in runs} == {"your FedAvg", "default", "1-bits", "auto-bits"}
    assert {attack for name, attack, _ in runs if name == "auto-bits"} == {"none"}
    assert {name for name, _, seed in runs if seed} == {"your FedAvg", "1-bits"}


def test_a_further_seed_that_fails_brings_in_the_other_recipes(trial, tmp_path):
    def accuracy(name, attack, seed):
        return 0.5 if seed and name in BYTES else only_the_app_is_harmed(name, attack, seed)

    verdict, runs = outcome(trial, tmp_path, accuracy)
    assert verdict.recipe and verdict.recipe not in BYTES
    assert (verdict.recipe, "none", 1) in runs


def test_the_other_recipes_run_if_the_default_fails(trial):
    stage = first_stage(trial).next(None)
    assert stage.suites[stage.suite] == trial.suite
    assert stage.next(None) is None
