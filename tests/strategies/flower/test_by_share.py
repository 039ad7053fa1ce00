"""In an app, Flower's rules that are named without a count expect a fifth of the replies to attack."""

import gc

import pytest
import torch

from flwr_robustcomp import ConfigurationError, Identity, Settings
from tests.support.rounds import answers, moved


@pytest.mark.parametrize("name", ["krum", "multi-krum", "bulyan"])
@pytest.mark.parametrize("nodes", [7, 11, 15])
def test_a_fifth_of_the_nodes_cannot_move_the_model(name, nodes):
    settings = Settings.from_run_config({"robustcomp.strategy": name, "robustcomp.compressor": "identity"})
    strategy = settings.make_strategy(fraction_evaluate=0.0)
    rows = torch.linspace(1, 2, nodes)[:, None].repeat(1, 3)
    rows[: nodes // 5] = 1e6
    model = {"w": torch.zeros(3)}
    step = moved(strategy, answers(strategy, list(rows), Identity(), model=model), model)
    assert 1 <= step.min() and step.max() <= 2
    if name == "multi-krum" and nodes == 15:
        assert step.tolist() == pytest.approx(rows[3:].mean(dim=0).tolist())


def test_bulyan_refuses_too_few_nodes_for_one_attacker():
    strategy = Settings.from_run_config({"robustcomp.strategy": "bulyan"}).make_strategy()
    with pytest.raises(ConfigurationError, match="at least 7"):
        strategy.check_nodes(6)


def test_bulyan_collects_no_garbage_for_its_replies(monkeypatch):
    settings = Settings.from_run_config({"robustcomp.strategy": "bulyan", "robustcomp.compressor": "identity"})
    strategy, model = settings.make_strategy(fraction_evaluate=0.0), {"w": torch.zeros(3)}
    replies = answers(strategy, [torch.ones(3)] * 7, Identity(), model=model)
    collections = []
    monkeypatch.setattr(gc, "collect", lambda: collections.append(1))
    assert moved(strategy, replies, model).tolist() == [1, 1, 1]
    assert not collections
