"""The noise of Flower's wrappers and mod does not repeat, wherever the app seeds NumPy. Adaptive clipping converges."""

import sys

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import LocalDpMod, adaptiveclipping_mod, fixedclipping_mod
from flwr.common import ndarrays_to_parameters
from flwr.server import strategy as old
from flwr.serverapp import strategy as new

from flwr_robustcomp import Arraywise, Decompressed, NormThreshold, configured_mod, configured_strategy
from flwr_robustcomp.simulations import InProcessGrid
from tests.support import old_apps

NODES, SIZE = 5, 4000
SAMPLING = {"fraction_evaluate": 0.0, "min_available_nodes": NODES}


@pytest.fixture(autouse=True)
def seeded_noise(monkeypatch):
    """Begin with Flower as it is installed, whatever an earlier test has run."""
    for module in [module for name, module in sys.modules.items() if name.startswith("flwr.") and "np" in vars(module)]:
        monkeypatch.setattr(module, "np", np)


def seeding(*_):
    np.random.seed(0)  # noqa: NPY002 - as apps do
    return MetricRecord()


def client(*mods, step=lambda partition: 0.0):
    app = ClientApp(mods=[configured_mod, *mods])

    @app.train()
    def train(message, context):
        seeding()
        weights = message.content["arrays"]["0"].numpy() + np.float32(1e-4 + step(context.node_config["partition-id"]))
        return Message(
            RecordDict({"arrays": ArrayRecord([weights]), "metrics": MetricRecord({"num-examples": 1})}), reply_to=message
        )

    return app


def train(strategy, app, rounds=1, begin=lambda grid: grid):
    with InProcessGrid(app, NODES) as grid:
        return strategy.start(begin(grid), ArrayRecord([np.zeros(SIZE, "f4")]), rounds).arrays["0"].numpy()


def mean():
    return new.FedAvg(train_metrics_aggr_fn=seeding, **SAMPLING)  # it runs just before the noise is drawn


def on_the_server(wrap=lambda private: configured_strategy(private, {})):
    return train(wrap(new.DifferentialPrivacyServerSideFixedClipping(mean(), 1.0, 1.0, NODES)), client())


def decompressed():
    return on_the_server(lambda private: Decompressed(private, compressor=Arraywise()))


def around_the_threshold():
    inner = NormThreshold(compressor=Arraywise(), trim=0, train_metrics_aggr_fn=seeding, **SAMPLING)
    return train(
        new.DifferentialPrivacyClientSideFixedClipping(inner, 1.0, 1.0, NODES), client(fixedclipping_mod), begin=inner.begin
    )


def on_the_nodes():
    strategy = configured_strategy(mean(), {"robustcomp.strategy.seed": 0})
    return train(strategy, client(LocalDpMod(1.0, 1.0, 5.0, 1e-5)))


def in_the_old_api(
    wrap=lambda mean: old.DifferentialPrivacyServerSideFixedClipping(mean, 1.0, 1.0, NODES), rounds=1, step=1e-4
):
    class Client(NumPyClient):
        def fit(self, weights, config):
            seeding()
            return [weights[0] + np.float32(step)], 1, {}

    first = ndarrays_to_parameters([np.zeros(SIZE, "f4")])
    inner = old.FedAvg(initial_parameters=first, fraction_evaluate=0.0)
    app = ClientApp(lambda _: Client().to_client(), mods=[configured_mod])
    return old_apps.run(app, lambda: configured_strategy(wrap(inner), {}), nodes=NODES, rounds=rounds).models[-1][0]


@pytest.mark.parametrize("run", [on_the_server, decompressed, around_the_threshold, on_the_nodes, in_the_old_api])
def test_two_runs_of_a_seeded_app_have_unrelated_noise(run):
    assert abs(np.corrcoef(run(), run())[0, 1]) < 0.15  # nine standard errors


def test_the_noise_has_flowers_deviation_and_leaves_the_apps_generator_alone():
    assert on_the_server().std() == pytest.approx(1 / NODES, rel=0.1)  # nine standard errors
    assert np.random.random() == np.random.RandomState(0).random()  # noqa: NPY002


@pytest.mark.parametrize("side", ["Server", "Client"])
def test_the_count_of_clipped_updates_has_secret_noise_too(side):
    def norm():
        private = getattr(new, f"DifferentialPrivacy{side}SideAdaptiveClipping")(mean(), 0.1, NODES)
        train(configured_strategy(private, {}), client(*[adaptiveclipping_mod] * (side == "Client")))
        return private.clipping_norm

    assert norm() != norm()


@pytest.mark.parametrize("first", [0.4, 2.5])
@pytest.mark.parametrize("side", ["Server", "Client"])
def test_the_clipping_norm_ends_among_the_updates_norms(side, first):
    private = getattr(new, f"DifferentialPrivacy{side}SideAdaptiveClipping")(mean(), 0.0, NODES, first, clip_norm_lr=0.5)
    app = client(*[adaptiveclipping_mod] * (side == "Client"), step=lambda partition: (0.8 + partition / 10) / SIZE**0.5)
    train(configured_strategy(private, {"robustcomp.strategy.trim": 0}), app, rounds=8)
    assert 0.8 < private.clipping_norm < 1.25


@pytest.mark.parametrize("side", ["Server", "Client"])
def test_trimmed_updates_do_not_put_a_high_target_out_of_reach(side):
    private = getattr(new, f"DifferentialPrivacy{side}SideAdaptiveClipping")(mean(), 0.0, NODES, 0.8, 0.9, clip_norm_lr=1.0)
    app = client(*[adaptiveclipping_mod] * (side == "Client"), step=lambda partition: (0.8 + partition / 10) / SIZE**0.5)
    train(configured_strategy(private, {}), app, rounds=10)
    assert 0.6 < private.clipping_norm < 1


def test_the_clipping_norm_of_the_old_api_rises_while_all_updates_are_clipped():
    wrappers = []

    def adaptive(mean):
        wrappers.append(old.DifferentialPrivacyServerSideAdaptiveClipping(mean, 0.0, NODES, 0.1))
        return wrappers[0]

    in_the_old_api(adaptive, rounds=2, step=1.0)
    assert wrappers[0].clipping_norm == pytest.approx(0.1 * np.exp(2 * 0.2 * (1 - 0.5)))


def test_a_subclass_keeps_its_own_rule_for_the_clipping_norm():
    class Halving(new.DifferentialPrivacyServerSideAdaptiveClipping):
        def _geometric_update(self, clipped_fraction):
            self.clipping_norm *= 0.5

    private = Halving(mean(), 0.0, NODES, 1.0)
    train(configured_strategy(private, {}), client())
    assert private.clipping_norm == 0.5


def test_a_private_run_warns_of_nothing(caplog):
    on_the_server()
    assert [
        record.message for record in caplog.records if record.levelname == "WARNING" and "fraction_" not in record.message
    ] == []
