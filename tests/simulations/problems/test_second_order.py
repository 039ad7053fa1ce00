from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch import Tensor

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp.simulations.problems import IllConditioned, LogisticRegression, PhaseRetrieval
from flwr_robustcomp.simulations.problems.base import true_labels
from flwr_robustcomp.simulations.problems.logistic_regression import _libsvm
from flwr_robustcomp.simulations.problems.second_order import SecondOrder
from flwr_robustcomp.simulations.runs.run import run_scenario
from flwr_robustcomp.simulations.scenario import Scenario


@pytest.mark.parametrize(
    "problem",
    [IllConditioned(4, 0, samples=80, dimension=5), LogisticRegression(4, 0), PhaseRetrieval(4, 0, samples=80)],
    ids=lambda one: type(one).__name__,
)
def test_the_hessian_is_the_derivative_of_the_gradient(problem: SecondOrder) -> None:
    w = torch.linspace(-0.2, 0.2, problem.initial()["w"].numel(), dtype=torch.float64)

    def at(w: Tensor) -> Tensor:
        return problem.gradient(1, {"w": w}, true_labels)["w"]

    torch.testing.assert_close(torch.func.jacrev(at)(w), problem.hessian(1, {"w": w}), rtol=1e-9, atol=1e-9)


def test_one_newton_step_solves_least_squares_whatever_its_condition() -> None:
    for condition in (1.0, 1e6):
        problem = IllConditioned(4, 0, samples=80, dimension=5, condition=condition, training="newton")
        assert problem.evaluate(problem.train(0, problem.initial(), true_labels, 1))["error"] < 1e-8


def test_gradients_of_equal_shares_add_up_to_that_of_the_metric() -> None:
    problem = LogisticRegression(1, 0)
    assert problem.evaluate(problem.initial())["gradient_norm"] == pytest.approx(
        float(problem.gradient(0, problem.initial(), true_labels)["w"].norm())
    )
    shared = LogisticRegression(20, 0)
    assert sum(map(shared.num_examples, range(20))) == LogisticRegression(20, 0, replicated=True).num_examples(3) == 569


@pytest.mark.slow
def test_minibatches_are_a_fair_sample_of_a_node() -> None:
    problem, w = LogisticRegression(20, 0, batch_size=7), {"w": torch.full((31,), 0.1, dtype=torch.float64)}
    drawn = torch.stack([problem.train(3, w, true_labels, round_)["w"] for round_ in range(2000)])
    off = (drawn.mean(dim=0) - problem.gradient(3, w, true_labels)["w"]).abs()
    assert bool((off <= 5 * drawn.std(dim=0) / 2000**0.5 + 1e-12).all()) and float(drawn.std()) > 0
    everything = LogisticRegression(20, 0, batch_size=100)
    torch.testing.assert_close(everything.train(3, w, true_labels, 1), everything.gradient(3, w, true_labels))
    with pytest.raises(ConfigurationError, match=r"problem.batch_size must be at least 1, and left out unless"):
        LogisticRegression(20, 0, batch_size=7, training="newton")


def test_libsvm_files_come_from_a_folder(tmp_path: Path) -> None:
    (tmp_path / "tiny.svm").write_text("-1 1:2 3:1\n+1 1:4\n-1 2:1\n+1 1:5 2:1\n")
    problem = LogisticRegression(2, 0, data="tiny.svm", data_dir=str(tmp_path))
    assert problem.initial()["w"].shape == (4,)
    (tmp_path / "three.svm").write_text("1 1:2\n2 1:4\n3 1:1\n")
    with pytest.raises(ConfigurationError, match=r"classes of problem.data 'three.svm' must be 2, got 3"):
        LogisticRegression(2, 0, data="three.svm", data_dir=str(tmp_path))
    with pytest.raises(ConfigurationError, match=r"problem.data must be a readable LIBSVM file, got .*missing"):
        LogisticRegression(2, 0, data="missing", data_dir=str(tmp_path))
    with pytest.raises(ConfigurationError, match=r"problem.data must be one of breast-cancer, digits, or a file's name"):
        LogisticRegression(2, 0, data="a9a")


@pytest.mark.slow
@pytest.mark.parametrize("attack", ["shifted-labels", "sign-flip"])
def test_comrade_reaches_in_few_rounds_what_gradients_do_not(attack: str) -> None:
    problem = {"name": "logistic-regression", "regularization": 0.03, "replicated": True}
    scenario = Scenario.parse(
        {
            "nodes": 10,
            "byzantine": 1,
            "rounds": 20,
            "attack": attack,
            "compressor": {"name": "top-k", "ratio": 0.5},
            "strategy": {"name": "norm-threshold", "trim": 1},
            "problem": {**problem, "training": "newton"},
        }
    )
    first = scenario.varied(problem=problem, strategy={"name": "norm-threshold", "trim": 1, "step_size": 0.5})
    newton, gradient = (run_scenario(one)[-1]["gradient_norm"] for one in (scenario, first))
    assert newton < 1e-6 < 1e-3 < gradient


@pytest.mark.slow
@pytest.mark.parametrize("attack", ["sign-flip", "gaussian-noise"])
def test_only_cubic_steps_leave_a_point_without_gradient(attack: str) -> None:
    def errors(training: str) -> list[float]:
        scenario = {
            "nodes": 10,
            "byzantine": 2,
            "rounds": 20,
            "attack": attack,
            "compressor": {"name": "top-k", "ratio": 0.5},
            "strategy": {"name": "norm-threshold", "trim": 2},
            "problem": {"name": "phase-retrieval", "training": training},
        }
        return [float(record["error"]) for record in run_scenario(Scenario.parse(scenario))]

    assert errors("gradient")[-1] == errors("newton")[-1] == pytest.approx(1)
    assert errors("cubic")[-1] < 1e-2


def test_a_bad_smoothness_is_named() -> None:
    with pytest.raises(ConfigurationError, match="smoothness must be positive and finite, got 0"):
        IllConditioned(4, 0, training="cubic", smoothness=0)


def test_a_step_of_the_servers_needs_a_strategy_with_filters() -> None:
    fields = {"step": "damped-newton", "nodes": 4, "problem": {"name": "ill-conditioned", "training": "newton"}, "rounds": 2}
    with pytest.raises(ConfigurationError, match=r"step.*norm-threshold"):
        run_scenario(Scenario.parse(fields))
    filtering = Scenario.parse({**fields, "strategy": {"name": "robust-compressed", "filters": "norm"}})
    assert len(run_scenario(filtering)) == 3


def test_a_malformed_libsvm_file_is_named(tmp_path):
    (tmp_path / "broken").write_text("1 one:two\n")
    with pytest.raises(ConfigurationError, match=r"readable LIBSVM file, got .*broken"):
        _libsvm(tmp_path / "broken")
