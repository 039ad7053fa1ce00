"""An app may set torch's default device, at its import or while it trains. The device "meta" stands for a GPU."""

import pytest
import torch

from flwr_robustcomp import Settings, configured_mod, to_arrays
from flwr_robustcomp.clients import ClientMomentum
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.wire import bundle
from tests.support.apps import app

MODEL = {"w": torch.randn(150, 150, generator=torch.Generator().manual_seed(0)), "bn.running_var": torch.ones(9)}


def play(config, device, when):
    def setting(message, context, call_next):
        torch.set_default_device(device if when == "import" else None)
        try:
            return call_next(message, context)
        finally:
            torch.set_default_device(None)

    def train(w):
        assert torch.get_default_device().type == (device if when == "import" else "cpu")
        torch.set_default_device(device)
        return {name: 0.9 * tensor for name, tensor in w.items()}

    strategy = Settings.from_run_config(config).make_strategy()
    with InProcessGrid(app(train, [setting, configured_mod, ClientMomentum(0.5)]), 2, run_config=config) as grid:
        result = strategy.start(grid, to_arrays(MODEL), 3)
    assert [len(report.kept) for report in strategy.reports] == [2] * 3
    return bundle.entries_of(result.arrays)


@pytest.mark.slow
@pytest.mark.parametrize("when", ["import", "training"])
@pytest.mark.parametrize("compressor", ["arraywise", "drive", "l1-sign"])
def test_the_model_is_the_same_and_the_app_keeps_its_device(compressor, when):
    config = {"robustcomp.compressor": compressor, "robustcomp.downlink": "auto" if compressor == "arraywise" else "replica"}
    assert play(config, "meta", when) == play(config, "cpu", when)
