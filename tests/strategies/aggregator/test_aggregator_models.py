"""`Aggregator` on whole models, state dicts and lists of arrays."""

import copy
import pickle

import numpy as np
import pytest
import torch
from torch import nn

from flwr_robustcomp import Aggregator, ConfigurationError
from flwr_robustcomp.strategies.aggregator.inputs import within_both_bounds
from tests.support.federation import Federation, noise

NODES = 7


def first_model(*, named=True):
    model = {
        "0.weight": noise(0, shape=(12, 20)),
        "1.weight": np.ones(12, np.float32),
        "1.bias": np.zeros(12, np.float32),
        "1.running_mean": np.zeros(12, np.float32),
        "1.running_var": np.ones(12, np.float32),
        "1.num_batches_tracked": np.array(0),
    }
    return model if named else {str(i): array for i, array in enumerate(model.values())}


def fit(model, node, round_):
    """Train a model; node 0 attacks."""
    trained = {}
    for i, (name, array) in enumerate(model.items()):
        change = 0.02 * (noise(1, i, shape=array.shape) + 0.3 * noise(2, i, node, round_, shape=array.shape))
        if i == 5:
            change = 3 + node
        trained[name] = np.asarray(array + (-400 if node == 0 else 1) * change, array.dtype)
    return trained


def trained(model, round_=1):
    return [fit(model, node, round_) for node in range(NODES)]


def assert_close(model, expected, tolerance=1e-5):
    assert list(model) == list(expected)
    for name, array in expected.items():
        assert model[name].dtype == array.dtype
        assert model[name] == pytest.approx(array, abs=tolerance), name


@pytest.mark.parametrize(("named", "trim", "strict"), [(True, 1, False), (True, 0, False), (False, 1, True), (False, 1, False)])
def test_the_models_and_their_buffers_are_those_of_a_server(named, trim, strict):
    model = first_model(named=named)
    honest = fit if trim else lambda model, node, round_: fit(model, node + 1, round_)
    table = {"compressor": "identity", "strategy": {"name": "robust-compressed", "trim": trim, "strict": strict}}
    expected = Federation(honest, nodes=NODES, **table).run(model, 3)
    aggregate = Aggregator(trim, strict=strict, momentum=True)
    for round_ in range(1, 4):
        models = [honest(model, node, round_) for node in range(NODES)]
        if named:
            model = aggregate(models, model=model)
        else:
            arrays = aggregate([list(local.values()) for local in models], model=list(model.values()))
            model = dict(zip(model, arrays, strict=True))
    assert_close(model, expected)


def test_whole_models_give_the_model_that_their_updates_give():
    of_models = Aggregator(1, momentum=True, seed=0)
    of_updates = Aggregator(1, momentum=True, seed=0)
    model = noise(0, shape=300)
    for round_ in range(6):
        updates = noise(1, shape=300) + 2 * noise(2, shape=(NODES, 300)) + noise(3, round_, shape=(NODES, 300))
        updates[0] *= -4
        expected = model - of_updates(updates)
        model = of_models(model - updates, model=model)
        assert model == pytest.approx(expected, abs=1e-4)


def test_differences_of_state_dicts_give_the_difference_of_the_models():
    model = first_model()
    step = Aggregator(1, strict=True)([{name: local[name] - model[name] for name in model} for local in trained(model)])
    expected = Aggregator(1, strict=True)(trained(model), model=model)
    assert_close({name: model[name] + step[name] for name in model}, expected)


def contents(state_dict):
    return [(name, array.dtype, array.tolist()) for name, array in state_dict.items()]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_a_module_loads_the_result_and_no_input_changes(dtype):
    net = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3)).to(dtype)
    net.register_buffer("mask", torch.full((2, 2), -torch.inf, dtype=dtype).triu(1))
    net.register_buffer("flags", torch.tensor([True, False]))
    net.register_buffer("lowest", torch.tensor(torch.inf, dtype=dtype))
    nn.init.constant_(net[0].weight, 0.5)  # so that sums are exact
    model = net.state_dict()
    local = model | {name: model[name] + 1 for name in ("0.weight", "1.running_var", "1.num_batches_tracked")}
    local["lowest"] = torch.tensor(2, dtype=dtype)
    before = [contents(model), contents(local)]
    result = Aggregator()([local] * 3, model=model)
    assert type(result) is type(model)
    assert contents(result) == contents(local)
    copy.deepcopy(net).load_state_dict(result)
    for array in result.values():
        array.zero_()
    assert [contents(model), contents(local)] == before


def test_a_tuple_of_both_libraries_stays_one():
    update = (np.ones((2, 2), np.float16), torch.ones(2, requires_grad=True), np.int32(3), np.ones(0))
    step = Aggregator()([update] * 3)
    assert type(step) is tuple
    assert [(type(array), array.dtype, array.tolist()) for array in step] == [(type(a), a.dtype, a.tolist()) for a in update]


MALFORMED = [
    lambda local: None,
    lambda local: list(local.values()),
    lambda local: local["0.weight"].ravel(),
    lambda local: {},
    lambda local: local | {"more": np.ones(2)},
    lambda local: {f"module.{name}": array for name, array in local.items()},
    lambda local: dict(enumerate(local.values())),
    lambda local: local | {"0.weight": local["0.weight"].T},
    lambda local: local | {"0.weight": "\x1b[2J"},
    lambda local: local | {"0.weight": local["0.weight"].astype(complex)},
    lambda local: local | {"0.weight": local["0.weight"].astype(object)},
    lambda local: local | {"0.weight": torch.empty(12, 20, device="meta")},
    lambda local: local | {"0.weight": np.full((12, 20), 1e300)},
    lambda local: local | {"1.running_var": np.full(12, np.nan, np.float32)},
    lambda local: local | {"1.running_mean": np.full(12, 1e300)},
    lambda local: local | {"1.num_batches_tracked": np.array(np.nan)},
]
BAD_SIZES = [-1, np.nan, np.inf, None, "\n" * 999, [1], 10**5000]


@pytest.mark.slow
@pytest.mark.parametrize(("whole", "stride"), [(True, 4), (False, 1)])
def test_a_malformed_input_or_size_costs_only_its_node(whole, stride, caplog):
    models = trained(first_model())[1:]
    options = {"model": first_model()} if whole else {}
    expected = Aggregator(1, seed=0)(models, **options)
    cases = [(spoil(models[0]), 1) for spoil in MALFORMED] + [(models[0], size) for size in BAD_SIZES]
    for hostile, size in cases[::stride]:
        caplog.clear()
        aggregate = Aggregator(1, seed=0)
        assert_close(aggregate([hostile, *models], sizes=[size] + [1] * 6, **options), expected)
        assert aggregate.weights[0] == 0
        (line,) = [message for message in caplog.messages if "rejected" in message]
        assert line.isprintable() and len(line) < 300
    aggregate([None, *models], **options)
    assert caplog.text.count("rejected") == 1


def test_a_huge_size_counts_like_an_honest_one():
    aggregate = Aggregator(1)
    aggregate(np.ones((5, 4)), sizes=[1.7e308, 1, 1, 1, 1])
    assert aggregate.weights[0] == pytest.approx(0.2)


def test_the_first_node_chooses_neither_length_nor_dtype_of_the_step():
    for hostile in (np.ones(3), torch.ones(4, dtype=torch.bfloat16)):
        assert Aggregator()([hostile, np.ones(4), np.ones(4)]).dtype == np.float64


def test_the_order_of_a_nodes_keys_does_not_matter():
    model = first_model()
    models = trained(model)[1:]
    expected = Aggregator(seed=0)(models)
    assert_close(Aggregator(seed=0)([dict(reversed(models[0].items())), *models[1:]]), expected)


def test_a_size_of_zero_abstains(caplog):
    model = first_model()
    models = trained(model)
    aggregate = Aggregator(1)
    result = aggregate([None, *[models[0]] * 8, *models], model=model, sizes=[0] * 9 + [5] * NODES)
    assert_close(result, Aggregator(1)(models, model=model))
    assert not any(aggregate.weights[node] for node in range(9))
    assert "rejected" not in caplog.text


@pytest.mark.parametrize("sizes", [[0, 0, 0], [0, 0, 1], [0, 1, 1]])
def test_where_too_few_vote_the_model_stays(sizes):
    model = first_model()
    local = fit(model, 1, 1)
    result = Aggregator(1)([local] * 3, model=model, sizes=sizes)
    assert_close(result, model, 0)


@pytest.mark.parametrize("strict", [True, False])
def test_a_sampled_run_is_defended_and_resumes_from_a_pickle(strict):
    draw = np.random.default_rng(0)
    plain = Aggregator(1, strict=strict, seed=0)
    resumed = Aggregator(1, strict=strict, seed=0)
    model = first_model()
    for round_ in range(6):
        sample = draw.permutation(9)[:6]
        models = [fit(model, node, round_) for node in sample]
        options = {"model": model, "nodes": [f"site {node}" for node in sample], "sizes": 10 * sample + 1}
        resumed = pickle.loads(pickle.dumps(resumed))
        foreseen = resumed.preview(models, **options)
        model = plain(models, **options)
        assert_close(resumed(models, **options), model, 0)
        assert_close(foreseen, model, 0)
        assert plain.weights.get("site 0", 0) == 0
    assert model["0.weight"] == pytest.approx(first_model()["0.weight"] + 6 * 0.02 * noise(1, 0, shape=(12, 20)), abs=0.04)


@pytest.mark.parametrize(("first", "second"), [(None, np.zeros(4)), (np.zeros(4), None)])
def test_the_model_is_passed_in_every_call_or_in_none(first, second):
    aggregate = Aggregator()
    aggregate(np.ones((3, 4)), model=first)
    with pytest.raises(ConfigurationError, match="model must be"):
        aggregate(np.ones((3, 4)), model=second)


def gradient(weights, draw, batch):
    """Return the gradient of a softmax regression on IID examples, whose features have unequal scales."""
    labels = draw.integers(4, size=batch)
    features = (noise(5, shape=(4, 30))[labels] + draw.normal(size=(batch, 30))) * np.geomspace(0.1, 1, 30)
    scores = np.exp(features @ weights.reshape(30, 4))
    return (features.T @ (scores / scores.sum(axis=1, keepdims=True) - np.eye(4)[labels])).ravel() / batch


def warnings_of(caplog):
    return caplog.text.count("model=")


@pytest.mark.parametrize("attack", [1, -4, 1e30])
def test_whole_models_without_the_model_get_one_warning(attack, caplog):
    draw = np.random.default_rng(0)
    aggregate = Aggregator(1)
    model = draw.uniform(-0.2, 0.2, 120)
    for _ in range(12):
        updates = np.array([0.05 * gradient(model, draw, 25) for _ in range(5)])
        updates[0] *= attack
        count = warnings_of(caplog)
        aggregate.preview(model - updates)
        assert warnings_of(caplog) == count
        model = aggregate(model - updates)
    assert warnings_of(caplog) == 1


@pytest.mark.parametrize("container", [lambda w: w, lambda w: {"w": w, "steps": np.array(3)}], ids=["flat", "state dict"])
def test_whole_models_without_the_model_are_defended_from_the_second_round_on(container):
    def weights(result):
        return result["w"] if isinstance(result, dict) else result

    aggregate = Aggregator(2, seed=0)
    model = noise(0, shape=200)
    for round_ in range(14):
        updates = 0.01 * noise(1, round_, shape=(7, 200))
        models = model - updates
        if round_:
            models[0] = np.nan
            models[1] = model * np.where(np.arange(200) < 10, -1, 1)  # with the length and the direction of a model
        result = weights(aggregate(list(map(container, models))))
        assert np.linalg.norm(result - model) <= np.linalg.norm(updates, axis=1).max()
        model = result
        aggregate = pickle.loads(pickle.dumps(aggregate))


def test_updates_that_a_minority_makes_look_like_models_still_give_their_mean(caplog):
    aggregate = Aggregator(1, seed=0)
    for round_ in range(8):
        update = noise(0 if round_ < 5 else round_, shape=200)
        honest = update + 1e-3 * noise(1, round_, shape=(4, 200))
        result = aggregate([update - 0.05 * np.sign(update), *honest])
        assert np.linalg.norm(result - update) < 0.02 * np.linalg.norm(update)
    assert warnings_of(caplog) == 1


@pytest.mark.parametrize("factor", [1.01, 1.4, 4.9])
def test_updates_that_are_taken_for_models_keep_the_bound_of_both(factor, caplog):
    aggregate = Aggregator(2, seed=0)
    last = None
    for round_ in range(8):
        vectors = 1 + 0.01 * noise(1, round_, shape=(7, 50)).astype(float)
        vectors[:2] *= factor
        result = aggregate(vectors)
        assert np.linalg.norm(result) <= np.linalg.norm(vectors[2:], axis=1).max() * (1 + 1e-6)
        if warnings_of(caplog):
            assert np.linalg.norm(result - last) <= np.linalg.norm(vectors[2:] - last, axis=1).max() * (1 + 1e-6)
        last = result
    assert warnings_of(caplog) == 1


def test_a_shortened_result_stays_as_near_to_the_last_one_as_an_honest_vector():
    draw = np.random.default_rng(0)
    for _ in range(500):
        last, direction = torch.from_numpy(draw.normal(size=(2, 2)))
        vectors = draw.uniform(0.2, 1.2) * last + draw.uniform(0, 0.5) * torch.from_numpy(draw.normal(size=(5, 2)))
        vectors[:2] *= draw.choice([0, 1, 9])
        reach = (vectors[2:] - last).norm(dim=1).max()
        result = within_both_bounds(last + reach * direction / direction.norm(), last, vectors, 2, 1.0)
        assert result.norm() <= vectors[2:].norm(dim=1).max() * (1 + 1e-9)
        assert (result - last).norm() <= reach * (1 + 1e-9)


@pytest.mark.slow
@pytest.mark.parametrize(("beta", "batch", "rate"), [(0, 25, 0.1), (0, 2000, 0.01), (0.9, 25, 0.1), (0.99, 500, 0.01)])
def test_gradients_and_momenta_of_iid_nodes_get_no_warning(beta, batch, rate, caplog):
    draw = np.random.default_rng(0)
    aggregate = Aggregator(1)
    model = draw.uniform(-0.2, 0.2, 120)
    momenta = np.zeros((5, 120))
    for _ in range(11):
        momenta = beta * momenta + (1 - beta) * np.array([gradient(model, draw, batch) for _ in range(5)])
        model = model - rate * aggregate(momenta)
    assert not warnings_of(caplog)


@pytest.mark.parametrize(("factor", "spread"), [(1, 0), (0.97, 0.02)])
def test_equal_gradients_that_stay_or_shrink_get_no_warning(factor, spread, caplog):
    aggregate = Aggregator(1)
    for round_ in range(10):
        aggregate(factor**round_ * noise(0, shape=200) + spread * noise(1, round_, shape=(5, 200)))
    assert not warnings_of(caplog)
