"""The mathematics of input profiles."""

import tracemalloc

import numpy as np
import pytest

from flwr_robustcomp.filters.input_profiles import bias_offset, has_inputs_first, input_profiles, novelty, watched_arrays


@pytest.mark.parametrize("seed", range(5))
def test_a_profile_is_the_column_energy_of_the_ridge_projection_whatever_the_scale_and_the_outputs(seed):
    rng = np.random.default_rng(seed)
    update = rng.normal(size=(12, 30)) * rng.exponential(size=30)
    update /= np.linalg.norm(update)
    _, values, vectors = np.linalg.svd(update, full_matrices=False)
    energies = (values**2 / (values**2 + 0.02)) ** 2 @ vectors**2
    rotation, _ = np.linalg.qr(rng.normal(size=(12, 12)))
    for profile in input_profiles(np.array([update, -1e6 * update, rotation @ update])):
        assert profile == pytest.approx(energies / energies.sum(), rel=1e-4)


@pytest.mark.parametrize("value", [0, np.nan, np.inf, 3e38, 1e19, 1e-23, 1e-44])
def test_a_hostile_update_gets_finite_shares_and_leaves_the_others_alone(value):
    updates = np.random.default_rng(0).uniform(size=(3, 8, 20)).astype(np.float32)
    before = input_profiles(updates)
    updates[0] *= value
    after = input_profiles(updates)
    assert 0 <= after[0].sum() <= 1.001
    assert after[1:] == pytest.approx(before[1:])


def test_underflow_cannot_make_the_ridge_singular():
    update = np.sqrt([[0.49, 0.49, 0], [1, 2, 0], [0, 0, 47]]) * 2**-74.5  # its products are a few of the smallest floats
    assert not input_profiles(update[None].astype(np.float32)).any()


@pytest.mark.parametrize("seed", range(20))
def test_at_most_t_nodes_stand_out_and_none_of_a_like_majority(seed):
    rng = np.random.default_rng(seed)
    m = rng.integers(3, 12)
    t = rng.integers(1, (m + 1) // 2)
    profiles = rng.dirichlet([0.02] * 200, m)
    assert np.count_nonzero(novelty(profiles, t) > 1) <= t
    profiles[t:] = profiles[-1] * rng.uniform(1, 1.5, (m - t, 200))
    assert (novelty(profiles, t) > 1).tolist() == [True] * t + [False] * (m - t)


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize(("contrast", "standing_out"), [(0.1, [0, 1]), (1.0, [])])
def test_doubled_shares_stand_out_only_where_the_profiles_are_as_even_as_under_adam(seed, contrast, standing_out):
    rng = np.random.default_rng(seed)
    profiles = rng.lognormal(sigma=contrast, size=300) * rng.lognormal(sigma=0.03, size=(10, 300))
    profiles[:2, :10] *= 2
    assert np.flatnonzero(novelty(profiles, 2) > 1).tolist() == standing_out


@pytest.mark.parametrize("seed", range(5))
def test_attackers_with_wild_profiles_do_not_widen_the_allowance_for_an_accomplice(seed):
    rng = np.random.default_rng(seed)
    profiles = rng.lognormal(sigma=0.03, size=(10, 300))
    profiles[0, :10] *= 2
    profiles[1:3, 10:] *= rng.lognormal(sigma=2, size=(2, 290))
    assert np.flatnonzero(novelty(profiles, 3) > 1).tolist() == [0, 1, 2]


def test_nobody_stands_out_in_rows_that_most_leave_unchanged():
    profiles = np.zeros((5, 100))
    profiles[0] = 0.01
    assert not novelty(profiles, 1).any()


@pytest.mark.parametrize(
    ("shapes", "watched"),
    [
        ([(16, 3, 3, 3), (16,), (32, 400), (10, 32), (10,)], {0: 27, 2: 400}),
        ([(3, 3, 3, 16), (16,), (400, 32), (32, 10), (10,)], {0: 27, 2: 400}),
        ([(9000, 300), (300, 20), (20, 10)], {0: 9000, 1: 300}),
        ([(900, 16), (16, 16), (64, 16), (16, 64), (16, 16), (900, 16)], {0: 16, 1: 16, 2: 16, 3: 64, 4: 16}),
        ([(10, 784), (10,)], {0: 784}),
        ([(32, 20), (16, 32), (1, 16)], {0: 20, 1: 32}),
        ([(2, 100), (5000,)], {}),
        ([(8, 40_000), (8, 40_000), (8, 100), (8, 8)], {0: 40_000, 2: 100}),
    ],
)
def test_which_arrays_are_watched(shapes, watched):
    assert watched_arrays(shapes) == watched


MODELS = {
    "MLP": [(64, 784), (64, 64), (10, 64)],
    "autoencoder": [(86, 115), (115, 86)],
    "one layer": [(10, 784)],
    "CNN with one dense layer": [(8, 1, 3, 3), (16, 8, 3, 3), (16, 16, 3, 3), (32, 16, 3, 3), (10, 512)],
    "CNN with a large dense layer": [(32, 1, 5, 5), (64, 32, 5, 5), (2048, 3136), (62, 2048)],
}


@pytest.mark.parametrize("offset", [1, -1], ids=["Keras", "JAX"])
@pytest.mark.parametrize("layers", MODELS.values(), ids=list(MODELS))
def test_every_framework_has_the_same_inputs_watched(layers, offset):
    in_torch = [shape for layer in layers for shape in (layer, layer[:1])]
    transposed = [shape for layer in layers for shape in ((*layer[2:], layer[1], layer[0]), layer[:1])[::offset]]
    assert (has_inputs_first(in_torch), bias_offset(in_torch)) == (False, 1)
    assert (has_inputs_first(transposed), bias_offset(transposed)) == (True, offset)
    assert [*watched_arrays(transposed).values()] == [*watched_arrays(in_torch).values()]


def test_thousands_of_profiles_are_compared_in_less_than_their_own_memory_and_as_if_at_once(monkeypatch):
    profiles = np.random.default_rng(0).lognormal(sigma=0.1, size=(2000, 1001)).astype(np.float32)
    profiles[:3, -5:] *= 3
    tracemalloc.start()
    try:
        novelties = novelty(profiles, 400)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < profiles.nbytes
    assert np.flatnonzero(novelties > 1).tolist() == [0, 1, 2]
    monkeypatch.setattr("flwr_robustcomp.filters.input_profiles._AT_ONCE", profiles.size)
    assert novelty(profiles, 400) == pytest.approx(novelties, abs=1e-4)
