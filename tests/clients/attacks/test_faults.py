"""Each fault gives the reply that the bug itself would."""

import pytest
import torch

from flwr_robustcomp import ConfigurationError, from_arrays
from flwr_robustcomp.clients import InputScale, LearningRate, Schedule, StaleModel
from flwr_robustcomp.simulations.runs.run import run_scenario
from tests.simulations.kit import digits, small
from tests.support.apps import app, node, replied, request

MODEL = {"w": torch.ones(3)}


def descend(rate):
    """Return a training function that takes two steps on |w|^2 / 2."""

    def train(model):
        optimiser = torch.optim.SGD([w := model["w"].clone().requires_grad_()], rate)
        for _ in range(2):
            w.grad = w.detach().clone()
            optimiser.step()
            assert optimiser.param_groups[0]["lr"] == rate
        return {"w": w.detach()}

    return train


def reply(client, model=MODEL, context=None, round_=1):
    return from_arrays(replied(client(request(model, round_=round_), context or node())))["w"]


def test_a_wrong_learning_rate_changes_every_step_and_no_other_node():
    faulty = app(descend(0.005), [LearningRate(partitions=[0])])
    assert reply(faulty) == pytest.approx(reply(app(descend(0.5), [])))
    assert reply(faulty, context=node(1)) == pytest.approx(0.995**2)


def test_without_an_optimiser_a_wrong_learning_rate_scales_the_update():
    assert reply(app(lambda model: {"w": model["w"] - 0.01}, [LearningRate(10)])) == pytest.approx(0.9)


def test_a_stale_node_trains_from_its_first_model_once_the_fault_starts():
    client, context = app(lambda model: {"w": model["w"] + 1}, [StaleModel(schedule=Schedule(start=3))]), node()
    assert [reply(client, {"w": torch.full((3,), 10.0 * t)}, context, t)[0] for t in (1, 2, 3, 4)] == [11, 21, 11, 11]


@pytest.mark.parametrize("fault", [InputScale, LearningRate])
@pytest.mark.parametrize("factor", [0, -1, float("inf"), float("nan")])
def test_a_factor_is_positive(fault, factor):
    with pytest.raises(ConfigurationError, match="factor must be positive and finite"):
        fault(factor)


@pytest.mark.parametrize(
    ("fault", "cause"), [("input-scale", "input scale"), ("learning-rate", "learning rate"), ("zero", "no training")]
)
def test_a_simulation_rehearses_a_fault_and_records_its_finding(fault, cause):
    scenario = digits(nodes=5, byzantine=1, attack={"name": fault}, strategy={"name": "robust-compressed"})
    findings = {int(n): finding for record in run_scenario(scenario) for n, finding in record.get("node_findings", {}).items()}
    assert findings.keys() == scenario.byzantine_partitions and all(cause in f["causes"] for f in findings.values())


def test_a_problem_without_inputs_to_scale_is_refused():
    with pytest.raises(ConfigurationError, match="attack must be"):
        run_scenario(small(attack={"name": "input-scale"}))
