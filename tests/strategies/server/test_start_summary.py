"""The summary at the start of a run names the release, and the bits only for a model that they apply to."""

import logging

import numpy as np
import pytest
from flwr.serverapp.strategy import DifferentialPrivacyClientSideFixedClipping, FedAvg

from flwr_robustcomp import Arraywise, Checkpointed, Decompressed, Drive, NormThreshold, __version__, configured_strategy
from tests.support.federation import Federation, noise, record

SAMPLING = {"fraction_evaluate": 0.0}
SMALL = {"w": noise(0, shape=(10, 10))}
STRATEGIES = {
    "default": lambda folder: None,
    "the app's": lambda folder: configured_strategy(FedAvg(**SAMPLING), {}),
    "checkpointed": lambda folder: Checkpointed(configured_strategy(FedAvg(**SAMPLING), {}), folder),
    "threshold": lambda folder: NormThreshold(compressor=Arraywise(), trim=1, **SAMPLING),
    "decompressed": lambda folder: Decompressed(FedAvg(**SAMPLING), compressor=Arraywise()),
}


@pytest.fixture
def summary(caplog):
    def line(model, strategy=None):
        caplog.clear()
        with caplog.at_level(logging.INFO, "flwr"):
            Federation(lambda arrays, node, round_: arrays).run(model, 1, strategy=strategy)
        return next(line for line in caplog.messages if "Compressor:" in line)

    return line


@pytest.mark.parametrize("name", STRATEGIES)
def test_the_release_is_named_once(summary, name, tmp_path, caplog):
    summary(SMALL, STRATEGIES[name](tmp_path))
    assert caplog.text.count(f"flwr_robustcomp {__version__}") == 1


@pytest.mark.parametrize("name", STRATEGIES)
def test_only_a_model_that_is_rounded_has_bits(summary, name, tmp_path):
    assert "bits=2" not in summary(SMALL, STRATEGIES[name](tmp_path / "small"))
    assert "bits=2" in summary({"w": noise(0)}, STRATEGIES[name](tmp_path / "large"))


@pytest.mark.parametrize(
    "model",
    [{str(number): noise(number, shape=(1000,)) for number in range(20)}, SMALL | {"table": np.arange(20_000)}],
    ids=["small arrays", "integers"],
)
def test_a_larger_model_can_travel_exactly_too(summary, model):
    assert "bits=2" not in summary(model)


@pytest.mark.parametrize("dtype", [np.complex64, np.longdouble, np.int32])
def test_a_converted_model_is_judged_as_it_travels(summary, dtype):
    assert "bits=2" not in summary({"w": SMALL["w"].astype(dtype)})
    assert "bits=2" in summary({"w": noise(0).astype(dtype)})


@pytest.mark.parametrize("compressor", [Arraywise(), Drive()], ids=["arraywise", "drive"])
def test_under_a_wrapper_the_model_is_unknown_so_the_summary_names_the_exception(compressor, caplog):
    strategy = NormThreshold(compressor=compressor, trim=1, **SAMPLING)
    wrapper = DifferentialPrivacyClientSideFixedClipping(strategy, 0.0, 1.0, 4)
    with caplog.at_level(logging.INFO, "flwr"):
        wrapper.start(strategy.begin(Federation().grid), record(SMALL), 1)
    line = next(line for line in caplog.messages if "Compressor:" in line)
    assert ("exactly" in line) == isinstance(compressor, Arraywise)


def test_another_compressor_is_named_for_a_small_model(caplog):
    with caplog.at_level(logging.INFO, "flwr"):
        Federation(lambda arrays, node, round_: arrays, compressor="drive").run(SMALL, 1)
    assert "Drive" in next(line for line in caplog.messages if "Compressor:" in line)
