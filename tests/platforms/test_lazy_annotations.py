"""A user's annotations may name what is imported only under TYPE_CHECKING. From Python 3.14 on, that needs no future import."""

import importlib
import sys

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Checkpointed, ConfigurationError, configured_strategy
from flwr_robustcomp.component import Component, build
from flwr_robustcomp.compressors import L1Sign
from tests.support.federation import Federation

SOURCE = """
from flwr.serverapp.strategy import FedAvg
from flwr_robustcomp import RobustCompressed

class OwnStart(FedAvg):
    def __init__(self, model: Module | None = None, **options):
        super().__init__(**options)

    def start(self, grid: Grid, initial_arrays, num_rounds=3, **options) -> Result:
        return super().start(grid, initial_arrays, num_rounds, **options)

class OwnRounds(FedAvg):
    def configure_train(self, server_round, arrays, config, grid: Grid):
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies: Iterable[Message]):
        return super().aggregate_train(server_round, replies)

class OwnDefence(RobustCompressed):
    def __init__(self, model: Module | None = None, **options):
        super().__init__(**options)

class Part:
    model: Module

    def __init__(self, width: int = 1, device: torch.device | str = "cpu") -> None:
        self.device = device
"""


@pytest.fixture
def classes(tmp_path, monkeypatch):
    source = SOURCE
    if sys.version_info < (3, 14):
        source = "from __future__ import annotations" + source
    (tmp_path / "annotated_app.py").write_text(source, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    yield vars(importlib.import_module("annotated_app"))
    del sys.modules["annotated_app"]


@pytest.mark.parametrize("name", ["OwnStart", "OwnRounds"])
@pytest.mark.parametrize("has_checkpoints", [False, True])
def test_a_strategy_trains(classes, name, has_checkpoints, tmp_path):
    models = []
    for strategy_class in (FedAvg, classes[name]):
        strategy = configured_strategy(strategy_class(fraction_evaluate=0.0), {"robustcomp.strategy.seed": 1})
        if has_checkpoints:
            strategy = Checkpointed(strategy, tmp_path / strategy_class.__name__)
        models.append(Federation().run(rounds=2, strategy=strategy)["w"])
    np.testing.assert_allclose(*models, atol=1e-5)


def test_a_subclass_names_a_misspelt_option(classes):
    with pytest.raises(ConfigurationError, match="fraction_train"):
        classes["OwnDefence"](compressor=L1Sign(), fraction_trian=0.5)


def test_a_component_is_checked_by_the_annotations_that_resolve(classes):
    assert build("part", {}, Component(name="annotated_app:Part", device="meta"), base=object).device == "meta"
    with pytest.raises(ConfigurationError, match=r"part\.width"):
        build("part", {}, Component(name="annotated_app:Part", width="wide"), base=object)
