"""A step that an optimiser has lengthened travels with one more bit, and no other step does."""

import numpy as np
import pytest
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg, FedAvgM, Krum

from flwr_robustcomp import Checkpointed, ConfigurationError, configured_strategy
from flwr_robustcomp.strategies.nodes.ledger import LEDGER_RECORD
from tests.support.federation import SHAPE, Federation, noise, record, values

norm = np.linalg.norm


def drifting(model, node, round_):
    return {name: w + 0.001 * (noise(1) + noise(2, round_) + noise(3, round_, node)) for name, w in model.items()}


class Stepping(FedAvg):
    """Goes ``rate`` times as far as the mean."""

    def __init__(self, rate):
        super().__init__(fraction_evaluate=0.0)
        self.rate = rate

    def configure_train(self, server_round, arrays, config, grid):
        self.before = values(arrays)
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        mean, metrics = super().aggregate_train(server_round, replies)
        return record({name: w + self.rate * (mean[name].numpy() - w) for name, w in self.before.items()}), metrics


def with_momentum():
    return FedAvgM(server_momentum=0.9, fraction_evaluate=0.0)


def run(strategy, /, rounds=4, wrap=lambda strategy: strategy, **table):
    federation = Federation(drifting, **table)
    federation.run(rounds=rounds, strategy=configured_strategy(strategy, federation.config), wrap=wrap)
    return federation


def bits_down(federation, round_=4):
    return round(8 * federation.bytes_down("train", round_, 0) / np.prod(SHAPE))


@pytest.mark.parametrize(
    ("make", "table", "bits"),
    [
        pytest.param(lambda: Stepping(3), {}, 3, id="own step"),
        pytest.param(with_momentum, {}, 3, id="Flower's optimiser"),
        pytest.param(lambda: FedAvg(fraction_evaluate=0.0), {"step": "nesterov"}, 3, id="server step"),
        pytest.param(lambda: Stepping(3), {"bits": 3}, 4, id="three bits"),
        pytest.param(lambda: Stepping(3), {"bits": 4}, 4, id="four bits"),
        pytest.param(lambda: Stepping(1.2), {}, 2, id="hardly longer"),
        pytest.param(lambda: FedAvg(fraction_evaluate=0.0), {"strategy": {"step_size": 3.0}}, 2, id="plain step"),
        pytest.param(lambda: Krum(fraction_evaluate=0.0), {}, 2, id="one update"),
    ],
)
def test_the_bits_of_a_change(make, table, bits):
    assert bits_down(run(make(), **table)) == bits


def test_the_copy_lags_less_than_an_update():
    federation = run(strategy := Stepping(4), downlink={"exact": True})
    lag = norm(federation.received["train", 4, 0]["w"] - strategy.before["w"])
    assert lag < federation.strategy.reports[-2].step / 4


def test_below_one_bit_a_long_step_is_not_folded():
    assert bits_down(run(Stepping(1), 6, bits="auto"), 6) < 2
    assert bits_down(run(Stepping(3), 6, bits="auto"), 6) == 2


def test_the_bits_do_not_depend_on_a_mean_without_its_noise():
    class Lengthening(DifferentialPrivacyServerSideFixedClipping):
        def aggregate_train(self, server_round, replies):
            mean, metrics = super().aggregate_train(server_round, replies)
            return record({name: w + 3 * (mean[name].numpy() - w) for name, w in values(self.current_arrays).items()}), metrics

    federation = run(Lengthening(FedAvg(fraction_evaluate=0.0), 1.0, 1.0, 5))
    assert bits_down(federation) == 2 and federation.strategy.history.monitor.steps.gain == 1


def test_a_resumed_run_sends_the_same_bits(tmp_path):
    resumed = Federation(drifting)
    for rounds in (3, 5):
        strategy = configured_strategy(with_momentum(), {})
        resumed.run(rounds=rounds, strategy=strategy, wrap=lambda strategy: Checkpointed(strategy, tmp_path))
    assert bits_down(resumed) == 3
    np.testing.assert_equal(resumed.received, run(with_momentum(), 5).received)


@pytest.mark.parametrize("stretch", ["long", -1.0, float("nan")])
def test_a_malformed_checkpoint_is_refused(stretch):
    strategy = configured_strategy(FedAvg(), {})
    state = strategy.state()
    state[LEDGER_RECORD]["stretch"] = stretch
    with pytest.raises(ConfigurationError, match="stretch"):
        strategy.restore(state)
