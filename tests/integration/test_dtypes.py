"""Whatever FedAvg averages is accepted, and the app sees only its own dtypes and shapes."""

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, RecordDict
from flwr.client import NumPyClient
from flwr.server import strategy as old
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyServerSideFixedClipping,
    FedAdam,
    FedAvg,
    FedAvgM,
    FedMedian,
)

from flwr_robustcomp import Aggregator, Checkpointed, ConfigurationError, configured_mod, configured_strategy, wire
from flwr_robustcomp.clients import LocalPrivacy
from flwr_robustcomp.defence.verdicts import Reason
from flwr_robustcomp.simulations.engines.clocked_grid import ClockedGrid
from flwr_robustcomp.strategies.replies.attachments import clip_further_arrays
from flwr_robustcomp.wire.downlink.records import DTYPES_ARRAY, DTYPES_STYPE, HEADER, array_bytes
from tests.support import old_apps
from tests.support.federation import SHAPE, Federation, noise, record, values

NODES = 5
TRAINING_ONLY = {"fraction_evaluate": 0.0}


def drawn(*seed, dtype=np.complex64, shape=SHAPE):
    """Return random numbers that fill a good part of an integer dtype's first byte."""
    kind = np.dtype(dtype).kind
    real = np.asarray(noise(*seed, 0, shape=shape))
    if kind == "c":
        return np.asarray(real + 1j * noise(*seed, 1, shape=shape)).astype(dtype)
    if kind in "iu":
        return np.asarray(np.clip(60 + 15 * real, 0, 127)).astype(dtype)
    if kind == "b":
        return np.asarray(real > 0)
    return real.astype(dtype)


def like(model, *seed):
    return {name: drawn(*seed, dtype=x.dtype, shape=x.shape) for name, x in model.items()}


MIXED = {
    "spectral": drawn(0),
    "poles": drawn(0, dtype=np.complex128, shape=(7,)),
    "gain": drawn(0, shape=()),
    "nothing": drawn(0, shape=(0, 3)),
    "bias": drawn(0, dtype=np.float32, shape=(9,)),
    "norm.running_mean": drawn(0, shape=(4,)),
    "steps": np.array(3),
}


def fit(model, node, round_):
    """Move the weights most of the way to the node's optimum, and set integers to theirs."""
    optimum = like(model, 1)
    offset = like(model, 2, node)
    for name, x in model.items():
        if x.dtype.kind in "fc":
            model[name] = np.asarray(0.4 * x + 0.6 * (optimum[name] + 0.2 * offset[name])).astype(x.dtype)
        else:
            model[name] = optimum[name]
    return model


def forms(model):
    return {name: (x.dtype.name, x.shape) for name, x in model.items()}


def distance(first, second):
    return float(np.linalg.norm(np.concatenate([(first[name] - 1.0 * second[name]).ravel() for name in first])))


def check_trained(federation, start, final, within=0.15):
    assert not federation.faults
    assert all(forms(model) == forms(start) for model in (*federation.received.values(), final))
    optimum = like(start, 1)
    assert distance(final, optimum) < within * distance(start, optimum)


def beside_floats(dtype):
    return {"w": noise(0), "other": drawn(0, dtype=dtype, shape=(5, 3))}


MODELS = {
    **{name: {"w": drawn(0, dtype=name)} for name in ("complex64", "complex128", "clongdouble", "longdouble", "float16")},
    **{name: {"w": drawn(0, dtype=name)} for name in ("bool", "int8", "uint16", "int32", "uint64")},
    **{f"{name} beside floats": beside_floats(name) for name in ("bool", "uint8", "int16", "uint32", "uint64", "longdouble")},
    "big-endian": {"w": drawn(0, dtype=">c8"), "real": drawn(0, dtype=">f4"), "count": drawn(0, dtype=">i4", shape=(2,))},
    "fortran": {"w": np.asfortranarray(drawn(0)), "real": np.asfortranarray(noise(0))},
    "small": {"w": drawn(0, shape=(4,))},
    "integers and no floats": {"count": np.array(1), "nothing": np.zeros(0)},
    "mixed": MIXED,
}


@pytest.mark.parametrize("name", MODELS)
def test_a_model_trains_in_its_own_dtypes(name):
    federation = Federation(fit)
    check_trained(federation, MODELS[name], federation.run(MODELS[name], fraction_evaluate=1.0))


@pytest.mark.parametrize(("table", "saving"), [({}, 14), ({"bits": "auto"}, 14), ({"compressor": {"bits": 0.25}}, 40)], ids=str)
def test_complex_weights_travel_and_train_exactly_like_their_real_pairs(table, saving):
    def fit_pairs(model, node, round_):
        trained = fit({"w": model["w"].view(np.complex64)[..., 0]}, node, round_)
        return {"w": trained["w"][..., None].view(np.float32)}

    start = drawn(0, shape=(128, 256))
    as_complex = Federation(fit, **table)
    as_pairs = Federation(fit_pairs, **table)
    final = as_complex.run({"w": start})["w"]
    final_pairs = as_pairs.run({"w": start[..., None].view(np.float32)})["w"]
    np.testing.assert_array_equal(final[..., None].view(np.float32), final_pairs)
    _, reply = as_complex.wire["train", 2, 0][0]
    assert array_bytes(reply) < start.nbytes / saving
    assert as_complex.bytes_down("train", 4, 0) < start.nbytes / 14


@pytest.mark.parametrize(
    "table",
    [
        {"downlink": "dense"},
        {"downlink": "replica"},
        {"downlink": {"exact": True}},
        {"granularity": "array"},
        {"compressor": "drive"},
    ],
    ids=str,
)
def test_other_codecs_take_complex_weights(table):
    federation = Federation(fit, **table)
    check_trained(federation, MIXED, federation.run(MIXED), within=0.35)


def test_a_node_without_the_mod_evaluates_complex_weights():
    def only_for_training(message, context, call_next):
        if message.metadata.message_type == "train":
            return configured_mod(message, context, call_next)
        if HEADER in message.content:
            raise ValueError("unreadable")
        return call_next(message, context)

    federation = Federation(fit, mod=only_for_training)
    federation.run(MIXED, 3, fraction_evaluate=1.0)
    assert forms(federation.received["evaluate", 3, 0]) == forms(MIXED)


def test_a_node_that_lost_its_replica_gets_complex_weights_in_the_dense_model():
    def restarting(message, context, call_next):
        if message.content["config"]["server-round"] == 3:
            context.state.clear()
        return configured_mod(message, context, call_next)

    federation = Federation(fit, mod=restarting, downlink={"exact": True})
    federation.run(MIXED)
    assert all(forms(model) == forms(MIXED) for model in federation.received.values())
    assert federation.bytes_down("train", 4, 0) < MIXED["spectral"].nbytes / 10


def test_a_node_finds_complex_weights_among_its_initial_arrays(tmp_path):
    def operated(message, context, call_next):
        context.node_config["robustcomp.initial-arrays"] = str(tmp_path / "model.npz")
        return configured_mod(message, context, call_next)

    np.savez(tmp_path / "model.npz", MIXED["spectral"])
    federation = Federation(fit, mod=operated, downlink={"initial_arrays": True})
    check_trained(federation, MIXED, federation.run(MIXED))
    assert federation.bytes_down("train", 1, 0) < MIXED["spectral"].nbytes / 50


def test_a_running_variance_of_long_doubles_withstands_an_outlier():
    def drifting(model, node, round_):
        return fit(dict(model), node, round_) | {"running_var": model["running_var"] + (1e6 if node == 0 else 0.3)}

    federation = Federation(drifting)
    final = federation.run({"w": noise(0), "running_var": np.ones(3, np.longdouble)}, 3)
    assert final["running_var"].dtype == np.longdouble
    np.testing.assert_allclose(final["running_var"], 1.9, atol=0.1)


def test_sampled_nodes_train_complex_weights():
    federation = Federation(fit, nodes=12)
    check_trained(federation, MIXED, federation.run(MIXED, 6, fraction_train=0.4))


@pytest.mark.parametrize("arrivals", [{"asynchronous": True}, {"deadline": 1.5, "late": "next"}], ids=str)
def test_late_replies_of_complex_weights_count(arrivals):
    federation = Federation(fit, arrivals=arrivals)
    federation.grid = ClockedGrid(federation.grid, lambda partition, size: 2.2 if partition == 0 else 1.0)
    check_trained(federation, MIXED, federation.run(MIXED, 6))
    assert any(report.staleness for report in federation.strategy.reports)


@pytest.mark.parametrize("base", [FedAvg, FedAvgM, FedMedian])
@pytest.mark.parametrize("name", ["mixed", "longdouble", "int32"])
def test_a_subclass_and_the_callbacks_see_the_dtypes_of_the_app(base, name):
    def note(arrays):
        seen.append(forms(values(arrays)))
        assert {name: (array.dtype, tuple(array.shape)) for name, array in arrays.items()} == seen[-1]
        assert forms(values(ArrayRecord({n: Array(a.dtype, a.shape, a.stype, a.data) for n, a in arrays.items()}))) == seen[-1]

    class Reading(base):
        def configure_train(self, server_round, arrays, config, grid):
            note(arrays)
            return super().configure_train(server_round, arrays, config, grid)

        def aggregate_train(self, server_round, replies):
            if base is not FedAvgM:  # an optimiser gets double precision
                note(replies[0].content["arrays"])
            return super().aggregate_train(server_round, replies)

    def metrics(contents, key):
        note(contents[0]["arrays"])
        return contents[0]["metrics"]

    seen = []
    start = MODELS[name]
    federation = Federation(fit)
    federation.strategy = configured_strategy(Reading(train_metrics_aggr_fn=metrics, **TRAINING_ONLY), {})
    result = federation.strategy.start(federation.grid, record(start), 4, evaluate_fn=lambda _, arrays: note(arrays))
    check_trained(federation, start, values(result.arrays), within=0.2)
    assert len(seen) >= 13
    assert all(form == forms(start) for form in seen)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("base", "name"), [(FedAvg, "mixed"), (FedAvgM, "mixed"), (FedAdam, "mixed"), (FedAdam, "longdouble"), (FedAvgM, "int32")]
)
def test_a_resumed_run_ends_where_the_whole_one_does(base, name, tmp_path):
    def run(rounds, folder):
        options = {"server_momentum": 0.5} if base is FedAvgM else {}
        strategy = configured_strategy(base(**TRAINING_ONLY, **options), {"robustcomp.strategy.seed": 0})
        federation = Federation(fit)
        final = federation.run(
            MODELS[name], rounds, strategy=strategy, wrap=lambda inner: Checkpointed(inner, tmp_path / folder)
        )
        assert not any(report.rejected or report.skipped for report in strategy.reports)
        return final

    run(2, "stopped")
    resumed = run(3, "stopped")
    whole = run(3, "whole")
    assert forms(resumed) == forms(MODELS[name])
    assert distance(resumed, whole) < 0.2 * distance(whole, MODELS[name])


@pytest.mark.parametrize("returned", [record, dict, lambda model: {name: torch.from_numpy(x) for name, x in model.items()}])
def test_a_root_trains_complex_weights(returned, caplog):
    def root(server_round, arrays):
        seen.append(forms(values(arrays)))
        return returned(fit(values(arrays), NODES, server_round))

    seen = []
    federation = Federation(fit)
    final = federation.run(MIXED, strategy=configured_strategy(FedAvg(**TRAINING_ONLY), {}, root=root))
    check_trained(federation, MIXED, final)
    assert seen and all(form == forms(MIXED) for form in seen)
    assert not [line for line in caplog.records if line.levelname == "WARNING" and "root" in line.getMessage()]


@pytest.mark.parametrize("base", [old.FedAvg, old.FedMedian])
def test_the_old_api_compresses_complex_weights_both_ways(base):
    class Client(NumPyClient):
        def __init__(self, node):
            self.node = node

        def fit(self, parameters, config):
            model = dict(zip(MIXED, parameters, strict=True))
            assert forms(model) == forms(MIXED)
            return list(fit(model, self.node, 0).values()), 1, {}

    def make():
        initial = old_apps.parameters(list(MIXED.values()))
        return configured_strategy(base(initial_parameters=initial, min_fit_clients=4, **TRAINING_ONLY), {})

    strategy = old_apps.run(old_apps.client_app([configured_mod], Client), make, rounds=4)
    final = dict(zip(MIXED, strategy.models[-1], strict=True))
    assert forms(final) == forms(MIXED)
    assert distance(final, like(MIXED, 1)) < 0.2 * distance(MIXED, like(MIXED, 1))
    assert not any(report.rejected or report.resent for report in strategy.reports)
    assert all(report.bytes_sent < report.bytes_dense / 3 for report in strategy.reports[1:])


def test_an_attack_on_the_imaginary_parts_is_dropped():
    def attacked(model, node, round_):
        trained = fit(model, node, round_)
        if node == 0:
            trained["spectral"].imag *= -100
        return trained

    federation = Federation(attacked)
    check_trained(federation, MIXED, federation.run(MIXED))


BAD_ARRAYS = {
    "NaN in an imaginary part": lambda x: np.where([False, True], np.nan, x).astype(x.dtype),
    "not converted": lambda x: x.view(np.complex64)[..., 0],
    "long doubles": lambda x: x.astype(np.longdouble),
    "only real parts": lambda x: x[..., 0],
}


@pytest.mark.parametrize("name", BAD_ARRAYS)
def test_a_forged_array_rejects_only_its_node(name):
    def forging(message, context, call_next):
        reply = configured_mod(message, context, call_next)
        if context.node_config["partition-id"] == 0:
            arrays = reply.content["arrays"]
            arrays["norm.running_mean"] = Array(BAD_ARRAYS[name](arrays["norm.running_mean"].numpy()))
        return reply

    federation = Federation(fit, mod=forging)
    final = federation.run(MIXED, 1)
    (report,) = federation.strategy.reports
    assert [(federation.grid.partition_of[r.node_id], r.reason) for r in report.rejected] == [(0, Reason.WIRE)]
    assert all(np.isfinite(x).all() for x in final.values())


@pytest.mark.parametrize(
    ("start", "name", "replied"),
    [
        (MIXED, "spectral", MIXED["spectral"] + complex(0, np.nan)),
        (MIXED, "spectral", np.zeros((*SHAPE, 2), np.float32)),
        (MIXED, "bias", MIXED["bias"] * 1j),
        (MODELS["int32"], "w", noise(0)),
    ],
    ids=["NaN", "pairs", "complex for real", "fractions for integers"],
)
def test_a_node_whose_app_replies_with_an_unfit_array_names_it(start, name, replied):
    federation = Federation(lambda model, node, round_: fit(model, node, round_) | ({name: replied} if node == 0 else {}))
    federation.run(start, 1)
    (rejection,) = federation.strategy.reports[0].rejected
    assert federation.grid.partition_of[rejection.node_id] == 0
    assert repr(name) in rejection.detail


@pytest.mark.parametrize("dtype", [np.complex128, np.float64])
def test_a_reply_is_cast_to_the_complex_dtype_of_the_model(dtype):
    federation = Federation(lambda model, node, round_: {"w": np.ones(4, dtype)})
    final = federation.run(MODELS["small"], 1)["w"]
    assert final.dtype == np.complex64
    np.testing.assert_allclose(final, 1, atol=1e-6)


@pytest.mark.parametrize(
    "text", [b"\xff", b"[]", b'{"w":"object"}', b'{"w":[]}', b'{"bias":"complex64"}', b"[" * 10**5], ids=len
)
def test_a_node_asks_again_if_the_list_of_dtypes_is_damaged(text):
    def damaging(message, context, call_next):
        arrays = message.content["arrays"]
        if DTYPES_ARRAY in arrays and context.node_config["partition-id"] == 0:
            damaged = Array("uint8", (len(text),), DTYPES_STYPE, text)
            message.content["arrays"] = wire.npy.record_of({**arrays, DTYPES_ARRAY: damaged}.items())
        return configured_mod(message, context, call_next)

    federation = Federation(fit, mod=damaging)
    federation.run(MIXED, 1)
    (report,) = federation.strategy.reports
    assert (len(report.resent), len(report.kept)) == (1, NODES)
    assert forms(federation.received["train", 1, 0]) == forms(MIXED)


def test_further_complex_arrays_are_clipped_and_must_be_finite():
    sent = [drawn(node, shape=(8,)) for node in range(7)]
    sent[0] = sent[0] * 1000j
    sent[1] = sent[1] + complex(0, np.nan)
    contents = [RecordDict({"control": record({"c": x})}) for x in sent]
    _, faulty = clip_further_arrays(contents, 2)
    assert list(faulty) == [1]
    assert np.linalg.norm(contents[0]["control"]["c"].numpy()) < 0.01 * np.linalg.norm(sent[0])
    np.testing.assert_array_equal(contents[2]["control"]["c"].numpy(), sent[2])


@pytest.mark.parametrize("wrapper", [DifferentialPrivacyClientSideFixedClipping, DifferentialPrivacyServerSideFixedClipping])
@pytest.mark.parametrize("name", ["complex64", "int32"])
def test_flowers_privacy_is_refused_before_any_node_trains(wrapper, name):
    federation = Federation(fit)
    with pytest.raises(ConfigurationError, match="'w'"):
        federation.run(MODELS[name], strategy=configured_strategy(wrapper(FedAvg(), 1.0, 1.0, NODES), {}))
    assert not federation.received


def test_local_privacy_adds_noise_to_both_parts():
    privacy = LocalPrivacy(epsilon=8.0, replies=1, clipping_norm=1.0, seed=0)
    federation = Federation(
        lambda model, node, round_: model,
        mod=lambda message, context, call_next: configured_mod(message, context, lambda m, c: privacy(m, c, call_next)),
    )
    step = federation.run(MODELS["complex64"], 1)["w"] - MODELS["complex64"]["w"]
    assert step.real.std() > 0.01
    assert step.imag.std() == pytest.approx(step.real.std(), rel=0.05)


@pytest.mark.parametrize("convert", [np.asarray, torch.from_numpy])
def test_the_aggregator_takes_complex_models(convert):
    models = [fit(dict(MIXED), node, 1) for node in range(7)]
    models[0]["spectral"].imag[0, 0] = np.nan
    models[1]["spectral"] = models[1]["spectral"].real
    aggregate = Aggregator(trim=2)
    start, *sent = ({name: convert(np.asarray(x)) for name, x in model.items()} for model in (MIXED, *models))
    final = {name: x.numpy() if isinstance(x, torch.Tensor) else x for name, x in aggregate(sent, model=start).items()}
    assert forms(final) == forms(MIXED)
    assert [weight > 0 for weight in aggregate.weights.values()] == [False, False, *[True] * 5]
    np.testing.assert_allclose(final["spectral"], np.mean([model["spectral"] for model in models[2:]], axis=0), atol=0.1)


@pytest.mark.parametrize("dtype", ["complex64", ">c16", "clongdouble", "longdouble", ">f4"])
def test_the_aggregator_returns_flat_vectors_in_their_dtype(dtype):
    update = drawn(0, dtype=dtype, shape=(30,))
    step = Aggregator(shapes=[(4, 5), (10,)])([update] * 5)
    assert (step.dtype, step.shape) == (update.dtype, update.shape)
    np.testing.assert_allclose(step, update, rtol=1e-5)
