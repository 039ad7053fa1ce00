"""FedNL: Hessians that the server learns, and what liars, checkpoints and other models make of them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord

from flwr_robustcomp import CompressionMod, ConfigurationError, LowRank, Packing, to_arrays
from flwr_robustcomp.simulations import InProcessGrid, Scenario, run_scenario
from flwr_robustcomp.strategies import ByzEF21, DampedNewton, FedNL, Reason
from tests.checkpoints.kit import Stopped
from tests.support.apps import Model, app
from tests.support.rounds import SAMPLING, answers, moved, updates

SPARSE = {"name": "top-k", "ratio": 0.2}


def _scenario(**changes: Any) -> Scenario:
    fields: dict[str, Any] = {
        "nodes": 7,
        "rounds": 25,
        "granularity": "array",
        "compressor": {"name": "by-name", "patterns": "hessian", "matching": SPARSE, "others": "identity"},
        "strategy": {"name": "fed-nl", "trim": 0, "filters": "norm", "curvature": 1e-4},
        "problem": {"name": "ill-conditioned", "dimension": 8, "samples": 700, "condition": 100.0, "training": "hessian"},
    }
    return Scenario.parse({**fields, **changes})


@pytest.mark.slow
@pytest.mark.parametrize("condition", [1.0, 1000.0])
def test_the_condition_number_does_not_matter(condition: float) -> None:
    problem = {"name": "ill-conditioned", "dimension": 8, "samples": 700, "condition": condition, "training": "hessian"}
    assert run_scenario(_scenario(problem=problem))[-1]["error"] < 1e-6


@pytest.mark.slow
def test_liars_who_reverse_both_are_outvoted() -> None:
    logistic = {"name": "logistic-regression", "regularization": 0.03, "replicated": True, "training": "hessian"}
    strategy = {"name": "fed-nl", "trim": 2, "filters": "norm", "curvature": 0.03}
    scenario = _scenario(problem=logistic, strategy=strategy, byzantine=2, attack={"name": "scaling", "factor": -0.9})
    assert run_scenario(scenario)[-1]["gradient_norm"] < 1e-4


@pytest.mark.slow
def test_a_run_that_was_stopped_goes_on_to_the_same_records(tmp_path: Path) -> None:
    scenario = _scenario(rounds=5)

    def observe(record: Any) -> None:
        if record["round"] == 3:
            raise Stopped

    with pytest.raises(Stopped):
        run_scenario(scenario, checkpoint=tmp_path, observe=observe)
    assert run_scenario(scenario, checkpoint=tmp_path) == run_scenario(scenario)


def test_who_sends_no_hessian_that_can_be_read_is_rejected_alone() -> None:
    model = {"w": torch.zeros(3), "hessian": torch.zeros(3, 3)}

    def train(received: Model) -> Model:
        return {"w": received["w"] - torch.tensor([1.0, 2.0, 4.0]), "hessian": torch.diag(torch.tensor([1.0, 2.0, 4.0]))}

    packing = Packing(LowRank(3), granularity="array")
    strategy = FedNL(compressor=packing, trim=1, filters="norm", shift=0.0, **SAMPLING)
    grid = InProcessGrid(app(train, [CompressionMod(packing, reply="update")]), 5)
    replies = list(grid.send_and_receive(strategy.configure_train(1, to_arrays(model), ConfigRecord(), grid)))
    arrays = replies[0].content["arrays"]
    assert isinstance(arrays, ArrayRecord)
    arrays["hessian"].data = arrays["hessian"].data[:-4] + torch.tensor([float("nan")]).numpy().tobytes()
    after, _ = strategy.aggregate_train(1, replies)
    report = strategy.reports[-1]
    assert [(one.node_id, one.reason) for one in report.rejected] == [(replies[0].metadata.src_node_id, Reason.WIRE)]
    assert after is not None
    assert torch.from_numpy(after["w"].numpy()) == pytest.approx(torch.ones(3), abs=1e-5)  # w - H^-1 g, where g = w - (1, 2, 4)
    assert not after["hessian"].numpy().any()


def test_a_model_without_hessians_is_trained_as_by_byz_ef21() -> None:
    packing = Packing(LowRank(1), granularity="array")
    both = [kind(compressor=packing, trim=1, **SAMPLING) for kind in (FedNL, ByzEF21)]
    steps = [moved(one, answers(one, updates(5), packing)) for one in both]
    assert torch.equal(*steps)


@pytest.mark.parametrize("option", [{"step": DampedNewton()}, {"memory": 0.9}, {"curvature": 0.0}, {"shift": -1.0}], ids=str)
def test_what_it_cannot_do_is_refused(option: dict[str, Any]) -> None:
    with pytest.raises(ConfigurationError, match=f"{next(iter(option))} must be"):
        FedNL(compressor=LowRank(1), granularity="array", **option)
