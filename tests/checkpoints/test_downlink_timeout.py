"""What is sent again in a run with checkpoints has the round's timeout."""

from __future__ import annotations

from pathlib import Path

import torch
from flwr.clientapp import ClientApp

from flwr_robustcomp import Checkpointed, Downlink, Drive, NormThreshold, to_arrays
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies.downlink.encoder import DownlinkEncoder


def test_the_timeout_of_the_run_is_that_of_what_is_sent_again(tmp_path: Path) -> None:
    strategy = NormThreshold(compressor=Drive(), trim=1, downlink=Downlink())
    assert isinstance(strategy.downlink_encoder, DownlinkEncoder)
    with InProcessGrid(ClientApp(), 3) as grid:
        Checkpointed(strategy, tmp_path).start(grid, to_arrays({"w": torch.ones(3)}), num_rounds=0, timeout=50.0)
    assert strategy.downlink_encoder.timeout == 50.0
