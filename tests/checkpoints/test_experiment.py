"""A folder belongs to one run: a start with other settings is refused, unless the manual or the user allows the change."""

import ast
import functools
import re

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdam, FedAvg, FedMedian, FedProx

from flwr_robustcomp import Checkpointed, ConfigurationError
from tests.checkpoints.two_lines import files, start


class Scaled(FedAvg):
    def __init__(self, factor=1.0, **options):
        super().__init__(**options)
        self.factor = factor


def stock(cls, **options):
    return {"stock": functools.partial(cls, **options)}


def config(**settings):
    return {"run_config": {key.replace("__", "."): value for key, value in settings.items()}}


CHANGES = {
    "strategy": ({}, {"stock": FedMedian}),
    "strategy.proximal_mu": (stock(FedProx, proximal_mu=0.1), stock(FedProx, proximal_mu=0.2)),
    "strategy.eta": (stock(FedAdam, eta=0.1), stock(FedAdam, eta=0.2)),
    "strategy.factor": (stock(Scaled), stock(Scaled, factor=2.0)),
    "strategy.fraction_train": ({}, stock(FedAvg, fraction_train=0.8)),
    "dtype": ({}, {"dtype": np.float64}),
    "step": (config(robustcomp__step="momentum"), config(robustcomp__step="adam")),
    "step.step_size": ({}, config(robustcomp__strategy__step_size=0.5)),
    "train_config.lr": ({}, {"lr": 2.0}),
    "run_config.epochs": (config(epochs=2), config(epochs=3)),
    "run_config.data": (config(data="mnist"), config(data="cifar")),
    "run_config.added": ({}, config(added=0)),
    "settings.model.width": ({"settings": {"model": {"width": 8}}}, {"settings": {"model": {"width": 16}}}),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CHANGES)
def test_a_change_is_refused_by_its_name_and_the_advice_goes_on_from_the_model(name, tmp_path):
    first, second = CHANGES[name]
    trained = start(tmp_path, 2, **first)
    before = files(tmp_path)
    with pytest.raises(ConfigurationError, match=f"where {re.escape(name)} was") as caught:
        start(tmp_path, 4, **second)
    assert files(tmp_path) == before
    accept = ast.literal_eval(re.search(r"accept=(\[.*\])", str(caught.value))[1])
    assert accept == [name]
    assert start(tmp_path, 2, accept=accept, **second) == pytest.approx(trained)
    further = start(tmp_path, 4, accept=accept, **second)
    assert further > trained
    assert start(tmp_path, 4, **second) == further  # the folder is now that of the new settings


def test_a_start_that_failed_before_training_does_not_claim_the_folder(tmp_path):
    with pytest.raises(ConfigurationError):
        start(tmp_path, 2, lr="fast")
    assert start(tmp_path, 2, lr=2.0) == pytest.approx(4)


def test_accepting_one_change_accepts_no_other(tmp_path):
    start(tmp_path, 1)
    with pytest.raises(ConfigurationError, match="strategy was FedAvg"):
        start(tmp_path, 2, lr=2.0, stock=FedMedian, accept=["train_config.lr"])


ALLOWED = [
    config(robustcomp__strategy__trim=1),
    config(robustcomp__strategy__strict=True),
    config(robustcomp__bits="auto"),
    config(robustcomp__policy__quorum=3),
]


@pytest.mark.slow
@pytest.mark.parametrize("change", ALLOWED, ids=str)
def test_the_plugins_settings_may_change_only_for_rounds_that_are_still_to_come(change, tmp_path):
    start(tmp_path, 2)
    with pytest.raises(ConfigurationError, match="finished run"):
        start(tmp_path, 2, **change)
    assert start(tmp_path, 4, **change) == pytest.approx(4)


def test_a_run_goes_on_with_fewer_nodes_required(tmp_path):
    start(tmp_path, 1, **stock(FedAvg, min_available_nodes=5, min_train_nodes=5))
    assert start(tmp_path, 2, **stock(FedAvg, min_available_nodes=4, min_train_nodes=4)) == pytest.approx(2)


def test_the_setting_that_holds_the_rounds_may_grow_with_them(tmp_path):
    start(tmp_path, 2, **config(rounds=2, epochs=2))
    with pytest.raises(ConfigurationError, match=r"where run_config\.epochs was 2 \(now 5\):"):
        start(tmp_path, 3, **config(rounds=3, epochs=5))
    assert start(tmp_path, 3, **config(rounds=3, epochs=2)) == pytest.approx(3)


def test_a_folder_that_the_run_config_names_may_move(tmp_path):
    start(tmp_path / "a", 1, **config(folder=str(tmp_path / "a")))
    (tmp_path / "a").rename(tmp_path / "b")
    assert start(tmp_path / "b", 2, **config(folder=str(tmp_path / "b"))) == pytest.approx(2)


def test_a_text_of_the_run_config_is_neither_stored_nor_shown(tmp_path):
    start(tmp_path, 1, **config(key="example-4711"))
    assert not any(b"example-4711" in data for data in files(tmp_path).values())
    with pytest.raises(ConfigurationError, match=r"run_config\.key") as caught:
        start(tmp_path, 2, **config(key="example-4712"))
    assert "example-471" not in str(caught.value)


def test_accept_takes_a_list(tmp_path):
    with pytest.raises(ConfigurationError, match="accept must"):
        Checkpointed(FedAvg(), tmp_path, accept="strategy")
