"""The noise of Flower's privacy wrappers fits the mean that it is added to, or that mean is not published."""

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.common import Code, FitRes, Status, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as old
from flwr.serverapp import strategy as new

from flwr_robustcomp import ConfigurationError, NormThreshold, configured_mod, configured_strategy, from_arrays, to_arrays
from flwr_robustcomp.compressors import Identity
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.strategies.flower.private import calibrated
from tests.support.apps import app, request
from tests.support.federation import record, values
from tests.support.private_runs import CLIP, NODES

WRAPPERS = [new.DifferentialPrivacyServerSideFixedClipping, new.DifferentialPrivacyClientSideFixedClipping]
CONFIG = {"robustcomp.compressor": "identity"}


def run(strategy, model, nodes=NODES, **options):
    generator = torch.Generator().manual_seed(0)
    client = app(lambda w: {n: t + 1e-3 * torch.randn(t.shape, generator=generator) for n, t in w.items()}, [configured_mod])
    with InProcessGrid(client, nodes, run_config=CONFIG) as grid:
        return from_arrays(strategy.start(grid, to_arrays(model), 2, **options).arrays)


def models_in(replies):
    return [values(reply.content["arrays"]) for reply in replies]


class Saving(new.FedAvg):
    def aggregate_train(self, server_round, replies):
        self.saved, metrics = super().aggregate_train(server_round, replies)
        return self.saved, metrics


class OwnMean(new.FedAvg):
    def aggregate_train(self, server_round, replies):
        models = models_in(replies)
        return record({name: sum(model[name] for model in models) / len(models) for name in models[0]}), None


class OwnMedian(new.FedAvg):
    def aggregate_train(self, server_round, replies):
        models = models_in(replies)
        return record({name: np.median([model[name] for model in models], axis=0) for name in models[0]}), None


class Choosing(new.FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies[1:])


class Weighting(new.FedAvg):
    def aggregate_train(self, server_round, replies):
        replies[0].content["metrics"]["num-examples"] *= 2
        return super().aggregate_train(server_round, replies)


class Adding(new.FedAvg):
    def aggregate_train(self, server_round, replies):
        model, metrics = super().aggregate_train(server_round, replies)
        return ArrayRecord({**model, "first": replies[0].content["arrays"]["w"]}), metrics


class Later(new.FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies if server_round == 1 else replies[:2])


@pytest.mark.slow
@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("inner", [Saving, OwnMean])
@pytest.mark.parametrize("scale", [0.0, 1.0, 1e3])
def test_own_code_that_returns_the_mean_trains_like_fedavg(wrapper, inner, scale):
    model = {"w": scale * torch.randn(500, generator=torch.Generator().manual_seed(1))}
    own, stock = (run(configured_strategy(wrapper(cls(), 0.0, CLIP, NODES), CONFIG), model) for cls in (inner, new.FedAvg))
    assert torch.allclose(own["w"], stock["w"], rtol=1e-5, atol=1e-6) and not torch.equal(own["w"], model["w"])


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize(("inner", "published"), [(OwnMedian, 0), (Choosing, 0), (Weighting, 0), (Adding, 0), (Later, 1)])
def test_any_other_result_is_never_published(wrapper, inner, published):
    rounds = []
    strategy = configured_strategy(wrapper(inner(), 1e-3, CLIP, NODES), CONFIG)
    with pytest.raises(ConfigurationError, match="must return the plain mean"):
        run(strategy, {"w": torch.ones(500)}, evaluate_fn=lambda round_, _: rounds.append(round_))
    assert max(rounds) == published


@pytest.mark.parametrize("side", ["Server", "Client"])
@pytest.mark.parametrize("api", [new, old], ids=["new", "old"])
def test_the_noise_of_an_adaptive_wrapper_fits_the_norm_that_it_clipped_to(api, side):
    np.random.seed(0)  # noqa: NPY002 - Flower draws from it
    adaptive = getattr(api, f"DifferentialPrivacy{side}SideAdaptiveClipping")
    wrapper = adaptive(api.FedAvg(), 0.1, NODES, initial_clipping_norm=2.0, target_clipped_quantile=0.0, clip_norm_lr=3.0)
    zeros, sent = np.zeros(20_000, "f4"), np.full(20_000, 1.0 if side == "Server" else 0.0, "f4")
    with calibrated(wrapper, has_own_code=False):
        if api is old:
            wrapper.current_round_params = [zeros]
            results = [
                (None, FitRes(Status(Code.OK, ""), ndarrays_to_parameters([sent]), 1, {"norm_bit": 1})) for _ in range(NODES)
            ]
            (model,) = parameters_to_ndarrays(wrapper.aggregate_fit(1, results, [])[0])
        else:
            wrapper.current_arrays = record({"w": zeros})
            metrics = MetricRecord({"num-examples": 1, "norm_bit": 1})
            contents = [RecordDict({"arrays": record({"w": sent}), "metrics": metrics}) for _ in range(NODES)]
            replies = [Message(content, reply_to=request({})) for content in contents]
            model = wrapper.aggregate_train(1, replies)[0]["w"].numpy()
    assert model.std() == pytest.approx(wrapper.noise_multiplier * 2.0 / NODES, rel=0.03)
    assert type(wrapper.clipping_norm) is float and wrapper.clipping_norm == pytest.approx(2.0 * np.exp(3), rel=0.5)


@pytest.mark.parametrize("first", [0, 1])
def test_the_old_api_is_checked_too(first):
    class Own(old.FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            return super().aggregate_fit(server_round, results[first:], failures)

    sent = [ndarrays_to_parameters([np.full(3, node, "f4")]) for node in range(NODES)]
    results = [(None, FitRes(Status(Code.OK, ""), parameters, 1, {})) for parameters in sent]
    wrapper = old.DifferentialPrivacyClientSideFixedClipping(Own(), 0.0, CLIP, NODES)
    with calibrated(wrapper, has_own_code=True):
        if first:
            with pytest.raises(ConfigurationError, match="must return the plain mean"):
                wrapper.aggregate_fit(1, results, [])
        else:
            assert parameters_to_ndarrays(wrapper.aggregate_fit(1, results, [])[0])[0] == pytest.approx(2.0)


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize(("configured", "fitted"), [(50, NODES), (2, 2)])
def test_the_noise_fits_a_smaller_sample(wrapper, configured, fitted):
    private = wrapper(new.FedAvg(), 2.0, CLIP, configured)
    noise = run(configured_strategy(private, CONFIG), {"w": torch.zeros(20_000)})["w"]
    assert float(noise.std()) == pytest.approx(2**0.5 * 2.0 * CLIP / fitted, rel=0.05)  # ten standard errors
    assert private.num_sampled_clients == configured


def test_too_few_nodes_for_a_wrapper_around_the_threshold_are_refused():
    private = new.DifferentialPrivacyClientSideFixedClipping(NormThreshold(compressor=Identity(), trim=1), 1.0, CLIP, NODES)
    with pytest.raises(ConfigurationError, match=f"min_train_nodes = {NODES + 1}"):
        run(private, {"w": torch.zeros(50)})
    run(private, {"w": torch.zeros(50)}, NODES + 1)


def test_a_threshold_with_its_own_aggregation_is_refused():
    class Own(NormThreshold):
        def aggregate_train(self, server_round, replies):
            return super().aggregate_train(server_round, replies)

    private = new.DifferentialPrivacyClientSideFixedClipping(Own(compressor=Identity()), 1.0, CLIP, NODES)
    with pytest.raises(ConfigurationError, match="must aggregate as NormThreshold does"):
        run(private, {"w": torch.zeros(50)})
