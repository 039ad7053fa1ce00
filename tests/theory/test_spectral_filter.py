"""Each inequality on random and on adversarial instances, and the cases in which it is attained."""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from flwr_robustcomp.compressors import Drive, RotatedQuantizer
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.filters import Spectral, Vectors, chain
from flwr_robustcomp.ops.hadamard import rotate
from flwr_robustcomp.theory import filtered_contraction, stopped_bias
from flwr_robustcomp.theory.spectral_filter import filtered_floor, honest_loss, payload_scatter, rounding_scatter

instances = st.tuples(st.integers(30, 60), st.integers(1, 8), st.integers(2, 80), st.floats(0.01, 30), st.integers(0, 10**6))


def _scatter(x: np.ndarray) -> float:
    return float(np.linalg.svd(x - x.mean(axis=0), compute_uv=False)[0] ** 2)


def _gap(x: np.ndarray, y: np.ndarray) -> float:
    return float(np.linalg.norm(x.mean(axis=0) - y.mean(axis=0)))


def _crowd(m: int, b: int, d: int, length: float, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Return honest vectors, some directions stronger than others, and Byzantine ones in one of four forms."""
    rng = np.random.default_rng(seed)
    honest = rng.standard_normal((m - b, d)) * rng.uniform(0.1, 2, d) + 2 * rng.standard_normal(d)
    u = np.linalg.svd(honest - honest.mean(axis=0))[2][0] if seed % 2 else rng.standard_normal(d)
    crafted = honest.mean(axis=0) + length * u / np.linalg.norm(u) + np.zeros((b, 1))
    if seed % 4 >= 2:  # disguised as honest nodes
        crafted = crafted + honest[:b] - honest.mean(axis=0)
    return honest, crafted


@pytest.mark.slow
@settings(max_examples=200)
@given(instance=instances, slack=st.floats(1.2, 6), extra=st.integers(0, 3))
def test_where_the_filter_stops_by_its_rule_the_mean_is_within_the_bound(
    instance: tuple[int, int, int, float, int], slack: float, extra: int
) -> None:
    m, b, _, _, _ = instance
    honest, crafted = _crowd(*instance)
    trim = b + extra
    spectral = Spectral(trim=trim, slack=slack, resume_slack=1.1)
    x = np.concatenate([crafted, honest])
    kept = np.flatnonzero(chain([spectral], Vectors.of_gram(x @ x.T)) > 0)
    values = np.linalg.eigvalsh(np.cov(x[kept].T, bias=True) * kept.size)[::-1]
    ratio = values[0] / max(values[trim + 1], 1e-300) if len(values) > trim + 1 else math.inf
    if ratio > slack:
        assert m - kept.size == trim  # the budget is spent, and nothing is promised
        return
    left, alive = int((kept < b).sum()), x[kept[kept >= b]]
    scatter = _scatter(alive)
    assert _gap(x[kept], alive) <= stopped_bias(ratio, left, kept.size, scatter) * (1 + 1e-6) + 1e-9
    lost = len(honest) - len(alive)
    whole = stopped_bias(ratio, left, kept.size, scatter) + honest_loss(lost, len(honest), _scatter(honest))
    assert _gap(x[kept], honest) <= whole * (1 + 1e-6) + 1e-9


@pytest.mark.parametrize(("r", "h"), [(1, 10), (4, 10), (9, 10)])
def test_two_heavy_points_attain_the_loss_and_the_bias(r: int, h: int) -> None:
    x = np.zeros((h, 2))
    x[:r, 0] = 1.0
    assert _gap(x[r:], x) == pytest.approx(honest_loss(r, h, _scatter(x)))
    # The same points, the first r of them Byzantine: lambda_1 of all takes the place of kappa lambda_H.
    assert _gap(x, x[r:]) == pytest.approx(stopped_bias(1.0, r, h, _scatter(x)))


def test_errors_along_one_direction_attain_the_scatter() -> None:
    x = np.array([[1.0, 0.0], [-1.0, 0.0]])
    delta = 0.36
    q = x * (1 + math.sqrt(1 - delta))  # as far as delta allows, along the scatter
    assert _scatter(q) == pytest.approx(payload_scatter(_scatter(x), float((x**2).sum()), delta))


@settings(max_examples=10)
@given(levels=st.integers(2, 16), power=st.integers(4, 9), m=st.integers(2, 60), seed=st.integers(0, 10**6))
def test_what_a_rotated_quantiser_adds_to_the_scatter(levels: int, power: int, m: int, seed: int) -> None:
    rng, d = np.random.default_rng(seed), 2**power
    x = rng.standard_normal((m, d)) * 0.1 + rng.standard_normal(d) ** 3
    compressor = RotatedQuantizer(levels=levels, contraction=False)
    q = np.stack([compressor.decompress(compressor.compress(torch.from_numpy(row), rng)).numpy() for row in x])
    steps = [float(np.ptp(rotate(row, 0, 0))) / (levels - 1) for row in x]
    added, squares = rounding_scatter(steps, d, failure=1e-6), float((x**2).sum())
    assert np.linalg.norm(q - x, 2) ** 2 <= added
    if added < squares:
        assert _scatter(q) <= payload_scatter(_scatter(x), squares, 1 - added / squares)


def test_nodes_that_share_a_rotation_and_draw_nothing_err_alike() -> None:
    x = torch.from_numpy(np.random.default_rng(0).standard_normal(64))
    for compressor in (Drive(), Drive(unbiased_scale=True)):
        first, second = (compressor.decompress(compressor.compress(x)) - x for _ in range(2))
        assert torch.equal(first, second) and first.norm() > 0.1 * x.norm()


def test_rounding_is_bounded_nearly_as_tightly_as_can_be() -> None:
    d = m = 200
    halves = np.random.default_rng(0).choice([-0.5, 0.5], (d, m))
    assert 0.5 < np.linalg.norm(halves, 2) ** 2 / rounding_scatter([1.0] * m, d) < 1
    assert rounding_scatter([1.0] * m, d) < 0.2 * d * m / 4  # all of them along one line


def test_the_limits_of_the_contraction() -> None:
    assert filtered_contraction(0.2, 1.0) == 0  # alike nodes, no compression: colluders within the scatter of nothing
    assert filtered_contraction(0.0, 0.64) == pytest.approx(0.6)  # compressed gradient descent
    assert filtered_contraction(0.1, 1.0, dissimilarity=1.0) == pytest.approx(math.sqrt(0.3))
    assert filtered_floor(0.1, 1.0) == pytest.approx(math.sqrt(0.3))


@pytest.mark.parametrize("share", [0.05, 0.2, 0.3333])
def test_without_compression_it_is_a_robust_averaging_rule_up_to_a_third(share: float) -> None:
    # Allouah et al. 2023: no rule has a coefficient below f / (m - 2 f) on the honest variance. Ours, where it stops without
    # loss, is kappa f / m, so that beyond a third it cannot always stop by its rule.
    assert filtered_floor(share, 1.0) ** 2 >= share / (1 - 2 * share)
    assert filtered_floor(0.34, 1.0) ** 2 < 0.34 / (1 - 0.68)


@pytest.mark.parametrize(
    ("call", "named"),
    [
        (lambda: stopped_bias(3.0, 5, 5, 1.0), "byzantine must be in \\[0, kept = 5\\), got 5"),
        (lambda: honest_loss(5, 5, 1.0), "lost must be in"),
        (lambda: payload_scatter(1.0, 1.0, 0.0), "delta must be in \\(0, 1\\]"),
        (lambda: rounding_scatter([], 3), "steps must be at least one number"),
        (lambda: rounding_scatter([0.1], 3, failure=0.0), "failure must be in \\(0, 1\\)"),
        (lambda: filtered_contraction(0.5, 0.5), "alpha must be in \\[0, 0.5\\)"),
        (lambda: filtered_floor(0.1, 0.5, slack=1.0), "slack must be above 1"),
        (lambda: filtered_floor(0.1, 0.5, lost=0.9), "lost must be in"),
    ],
)
def test_bad_arguments_are_named(call: Callable[[], object], named: str) -> None:
    with pytest.raises(ConfigurationError, match=named):
        call()
