"""The default defence as a function of dense vectors."""

import pickle

import numpy as np
import pytest
import torch

from flwr_robustcomp import Aggregator, ConfigurationError
from tests.support.effort import effort
from tests.support.federation import SHAPE, Federation, noise


def updates(round_, m=7, d=300):
    """Non-IID updates, of which the first is reversed."""
    own = noise(1, shape=(m, 3)) @ noise(2, shape=(3, d))
    vectors = 2 * noise(0, shape=d) + own + noise(3, round_, shape=(m, d))
    vectors[0] *= -1
    return vectors


@pytest.mark.parametrize("momentum", [True, False])
def test_the_steps_are_those_of_a_server(momentum):
    entries = np.prod(SHAPE)
    rounds = [updates(round_, d=entries + 10) for round_ in range(5)]
    for vectors in rounds:
        vectors -= 0.9 * vectors.mean(axis=0)  # so that they cancel
        vectors[1, entries:] *= 20

    def fit(model, node, round_):
        vector = rounds[round_ - 1][node]
        return {"w": model["w"] - vector[:entries].reshape(SHAPE), "b": model["b"] - vector[entries:]}

    start = {"w": 100 * noise(9), "b": 100 * noise(9, shape=10)}
    end = Federation(fit, nodes=7, compressor="identity").run(start, len(rounds))
    moved = np.concatenate([(start[name] - end[name]).ravel() for name in start])
    aggregate = Aggregator(shapes=[SHAPE, (10,)], momentum=momentum)
    assert np.allclose(sum(map(aggregate, rounds)), moved, atol=0.01) == momentum


def test_previews_refused_calls_and_pickling_change_nothing():
    plain = Aggregator(momentum=True, seed=0)
    tried = Aggregator(momentum=True, seed=0)
    tried.preview(updates(0, d=5))
    for round_ in range(8):
        vectors = updates(round_)
        foreseen = tried.preview(vectors)
        tried.preview(50 * vectors[::-1], nodes=range(3, 10))
        with pytest.raises(ConfigurationError):
            tried([*vectors[:3], *vectors[:3, 1:]])
        assert tried.weights == plain.weights
        if round_ % 3 == 0:
            tried = pickle.loads(pickle.dumps(tried))
        assert tried(vectors).tolist() == foreseen.tolist() == plain(vectors).tolist()


def test_it_shares_no_memory_with_its_caller():
    plain = Aggregator(momentum=True)
    overwritten = Aggregator(momentum=True)
    for round_ in range(6):
        vectors = updates(round_)
        step = overwritten(vectors)
        assert np.array_equal(vectors, updates(round_))
        assert step == pytest.approx(plain(updates(round_)), abs=1e-5)
        vectors[:] = step[:] = 0


def test_a_reputation_follows_the_id():
    ordered = Aggregator()
    shuffled = Aggregator()
    for round_ in range(8):
        order = np.random.default_rng(round_).permutation(7)
        step = shuffled(updates(round_)[order], nodes=[f"site {node}" for node in order])
        assert step == pytest.approx(ordered(updates(round_), nodes=torch.arange(7)), abs=1e-5)
    assert shuffled.weights["site 0"] == ordered.weights[0] == 0


@pytest.mark.parametrize(("nodes", "radius"), [(range(7), 3), (range(1, 8), 1.5)], ids=["all", "sampled"])
def test_a_round_that_lacks_a_known_node_has_the_limit_of_a_sample(nodes, radius):
    aggregate = Aggregator(1, strict=True)
    aggregate(np.ones((7, 1)))
    step = aggregate(np.array([[1.0]] * 5 + [[3.0]] * 2), nodes=nodes)
    assert step == pytest.approx([(5 + 2 * radius) / 7])


def test_sizes_count_as_far_as_another_node_vouches():
    aggregate = Aggregator(1)
    aggregate(np.ones((5, 4)), sizes=np.array([100, 100, 200, 400, 9000]))
    assert list(aggregate.weights.values()) == pytest.approx(np.array([1, 1, 2, 4, 4]) / 12)


@pytest.mark.parametrize(
    "vectors",
    [
        np.ones((3, 4), np.float16),
        np.broadcast_to(1.0, (3, 4)),
        [np.ones(4, np.float32)[::-1], np.ones(4), torch.ones(4)],
        torch.ones(3, 4, dtype=torch.bfloat16),
        [torch.ones(4, requires_grad=True)] * 3,
    ],
)
def test_the_step_is_like_most_vectors_or_the_first(vectors):
    step = Aggregator()(vectors)
    assert type(step) is type(vectors[0])
    assert step.dtype == vectors[0].dtype
    assert step.tolist() == pytest.approx([1] * 4)


@pytest.mark.parametrize("trim", [0.4, 2])
@pytest.mark.parametrize("value", [np.nan, np.inf, -3e38])
def test_a_vector_that_is_not_finite_or_would_overflow_is_dropped(trim, value):
    vectors = np.ones((5, 4), np.float32)
    vectors[:2, 1:] = value
    aggregate = Aggregator(trim)
    assert aggregate(vectors) == pytest.approx(np.ones(4))
    assert aggregate.weights[0] == aggregate.weights[1] == 0


def test_settings_may_come_from_numpy():
    aggregate = Aggregator(np.int64(1), shapes=np.array([[2, 2]]), momentum=np.True_, seed=np.int64(0))
    assert aggregate(np.ones((3, 4))) == pytest.approx(np.ones(4))


def test_another_number_of_vectors_needs_ids():
    aggregate = Aggregator()
    aggregate(updates(0))
    with pytest.raises(ConfigurationError, match="nodes must be given"):
        aggregate(updates(1)[1:])


def test_two_nodes_get_one_warning_and_none_from_a_preview(caplog):
    aggregate = Aggregator()
    aggregate.preview(np.ones((2, 4)))
    assert not caplog.messages
    for _ in range(3):
        aggregate(np.ones((2, 4)))
    assert caplog.text.count("to outvote") == 1


def test_without_a_finite_vector_the_step_is_zero(caplog):
    aggregate = Aggregator()
    assert not aggregate(np.full((5, 4), np.nan)).any()
    assert "no vector is finite" in caplog.text
    assert aggregate(np.ones((5, 4))) == pytest.approx(np.ones(4))


@pytest.mark.parametrize(
    ("options", "arguments", "line"),
    [
        ({}, {"vectors": []}, "number of vectors must be at least 1"),
        ({}, {"vectors": np.ones((3, 2, 2))}, r"vectors\[0\] must be \(4,\) .* got \(2, 2\)"),
        ({}, {"vectors": [np.ones(4), np.ones(3)]}, r"vectors\[1\] must be \(4,\) .* got \(3,\)"),
        ({}, {"vectors": np.ones(4)}, r"vectors must be \(m, d\), got \(4,\)"),
        ({}, {"vectors": np.ones((3, 0))}, "d at least 1"),
        ({}, {"vectors": np.ones((3, 4), np.int64)}, "dtype .* got 'int64'"),
        ({}, {"vectors": [{"w": [1.0]}]}, r"vectors\[0\]\['w'\] must be a NumPy array or a tensor, got 'list'"),
        ({}, {"vectors": [{0: np.ones(4)}]}, "key .* must be a string"),
        ({}, {"vectors": [[np.ones(4, int)]]}, "floating arrays .* at least 1"),
        ({}, {"vectors": {"w": np.ones(4)}}, "vectors must be a sequence"),
        ({}, {"model": torch.nn.Linear(1, 2)}, "model must be a flat vector, .* got 'Linear'"),
        ({}, {"model": np.ones(5)}, r"vectors\[0\] must be \(5,\)"),
        ({}, {"model": np.ones((2, 2))}, r"model must be \(4,\)"),
        ({}, {"model": {"w": np.ones(4)}}, r"vectors\[0\] must be a state dict"),
        ({"shapes": [(4,)]}, {"vectors": [[np.ones((2, 2))]]}, "shapes must be left out"),
        ({}, {"sizes": [1, 2]}, "number of sizes must be 3"),
        ({}, {"sizes": [1, -2, np.nan]}, r"sizes\[1\] must be"),
        ({}, {"sizes": {1: 5, 2: 5, 3: 5}}, "sizes must be a sequence"),
        ({}, {"nodes": ["a", "b", "a"]}, r"nodes\[2\] must be"),
        ({"shapes": [(2, 3)]}, {}, r"must be \(6,\) .* got \(4,\)"),
        ({"shapes": (2, 2)}, {}, r"shapes\[0\] must be a tuple"),
        ({"shapes": [(-2, -2)]}, {}, "integers from 0"),
        ({"momentum": 0.9}, {}, "True or False"),
        ({"trim": 2}, {}, "trim must be less than half of the 3"),
    ],
)
def test_bad_input_gets_one_line(options, arguments, line):
    with pytest.raises(ConfigurationError, match=line) as caught:
        Aggregator(**options)(**{"vectors": np.ones((3, 4))} | arguments)
    assert "\n" not in str(caught.value)


@pytest.mark.slow
def test_honest_nodes_whose_updates_hardly_change_keep_their_weight():
    """Near the optimum, the momenta of non-IID nodes cancel, and repeat their cosines in every round."""
    for seed in range(effort(3, 8)):
        own = noise(seed, shape=(10, 20)) @ noise(seed, 1, shape=(20, 2000))
        own -= own.mean(axis=0)
        aggregate = Aggregator(4)
        for round_ in range(40):
            aggregate(own + 0.1 * noise(seed, 2, round_, shape=own.shape))
        assert min(aggregate.weights.values()) > 0


@pytest.mark.parametrize(("common", "longest"), [(0, 1.5), (1, 3)], ids=["opposed", "agreeing"])
def test_opposed_updates_count_with_little_more_than_the_median_norm(common, longest):
    corners = np.eye(8) - 1 / 8 + common
    vectors = np.tile(corners, 200)
    vectors[:2] *= 3
    aggregate = Aggregator(1)
    aggregate(vectors)
    assert 3 * aggregate.weights[0] / aggregate.weights[7] == pytest.approx(longest)
