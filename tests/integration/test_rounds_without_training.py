"""A round that asks no node to train misses no quorum."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdam, FedAvg

from flwr_robustcomp import Arraywise, Checkpointed, Decompressed, RobustCompressed, configured_strategy
from flwr_robustcomp.errors import QuorumError
from tests.support.federation import Federation, descend, noise


def training_in(*rounds):
    class Pausing(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            return super().configure_train(server_round, arrays, config, grid) if server_round in rounds else []

    return configured_strategy(Pausing(fraction_evaluate=0.0), {"robustcomp.policy.patience": 2})


@pytest.mark.parametrize(
    "make",
    [
        lambda: configured_strategy(FedAvg(fraction_train=0.0), {}),
        lambda: configured_strategy(FedAdam(fraction_train=0.0), {"robustcomp.policy.quorum": 1.0}),
        lambda: configured_strategy(FedAvg(fraction_train=0.0), {"robustcomp.arrivals.asynchronous": True}),
        lambda: RobustCompressed(compressor=Arraywise(), fraction_train=0.0),
        lambda: Decompressed(FedAvg(fraction_train=0.0), compressor=Arraywise()),
    ],
)
def test_a_run_that_only_evaluates_reaches_its_end(make, caplog):
    (federation := Federation(nodes=2)).run(rounds=12, strategy=make())
    assert {key[:2] for key in federation.received} == {("evaluate", t) for t in range(1, 13)}
    assert all(report.quorum for report in federation.strategy.reports) and "leaves the model" not in caplog.text


def test_a_strategy_may_pause_training_from_the_first_round_on_and_across_a_checkpoint(tmp_path):
    for rounds in (2, 8):
        federation = Federation(nodes=3)
        final = federation.run(rounds=rounds, strategy=training_in(4, 8), wrap=lambda inner: Checkpointed(inner, tmp_path))
    assert {t for _, t, _ in federation.received} == {4, 8} and not np.array_equal(final["w"], noise(0))


def test_pauses_do_not_hide_rounds_that_fail():
    federation = Federation(lambda model, node, round_: descend(model, node, round_) if round_ == 1 else {}, nodes=3)
    with pytest.raises(QuorumError, match="the last was round 5"):
        federation.run(rounds=7, strategy=training_in(1, 3, 5))
