"""What the phases of a round and its combiner decide."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdam, FedAvg

from flwr_robustcomp import QuorumError, configured_strategy
from tests.support.federation import Federation, descend, noise


def test_a_round_below_the_quorum_is_skipped():
    def fails_on_two(model, node, round_):
        return {"w": np.full_like(model["w"], np.nan)} if node < 2 else descend(model, node, round_)

    federation = Federation(fails_on_two, policy={"quorum": 4})
    with pytest.raises(QuorumError, match="the quorum is 4 of 5") as caught:
        federation.run(rounds=1)
    assert (caught.value.result.arrays["w"].numpy() == noise(0)).all()
    assert not federation.strategy.reports[-1].quorum


@pytest.mark.parametrize("kind", [FedAvg, FedAdam])
def test_an_adaptive_optimiser_of_the_app_keeps_two_bits(kind):
    federation = Federation(lambda model, node, round_: {"w": model["w"] + 0.01 * noise(node, round_)}, bits="auto")
    federation.run(rounds=2, strategy=configured_strategy(kind(fraction_evaluate=0.0), federation.config))
    bits = 8 * federation.strategy.reports[-1].bytes_received / (5 * noise(0).size)
    assert (bits > 1.5) == (kind is FedAdam)
