"""Who has which images."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from flwr_robustcomp.simulations.problems import Classification


@pytest.mark.slow
@pytest.mark.parametrize(
    "partition", [{"partition": "iid"}, {"partition": "dirichlet", "alpha": 0.3}, {"partition": "shards", "shards": 2}]
)
def test_partitions_are_disjoint_and_nobody_is_left_out(partition: dict[str, Any]) -> None:
    problem = Classification(10, 3, hidden=4, device="cpu", **partition)
    shares = [share.tolist() for share in problem._shares]
    everything = [position for share in shares for position in share]
    assert all(shares)
    assert len(set(everything)) == len(everything)
    assert len(everything) == 1438 if partition["partition"] != "shards" else len(everything) > 1300
    again, other = (Classification(10, seed, hidden=4, device="cpu", **partition)._shares for seed in (3, 4))
    assert [share.tolist() for share in again] == shares
    assert [share.tolist() for share in other] != shares


def test_dirichlet_with_a_small_alpha_is_uneven_and_iid_is_not() -> None:
    def largest(**partition: Any) -> float:
        problem = Classification(10, 3, hidden=4, device="cpu", **partition)
        labels = problem._images.train.labels
        return float(np.mean([float(labels[s].bincount(minlength=10).max()) / len(s) for s in problem._shares]))

    assert largest(partition="dirichlet", alpha=0.1) > 0.4 > 0.25 > largest(partition="iid")


@pytest.mark.parametrize("sigma", [1.0, 3.0, 1000.0])
def test_log_normal_sizes_are_unequal_and_use_every_sample_once(sigma):
    shares = Classification(30, 0, hidden=4, partition="log-normal", sigma=sigma, samples=900)._shares
    sizes = [len(share) for share in shares]
    assert len(np.unique(np.concatenate(shares))) == sum(sizes) == 900
    assert max(sizes) > 10 * min(sizes) > 0


def test_rare_classes_are_on_the_first_nodes_alone():
    problem = Classification(6, 0, hidden=4, partition="rare-classes", rare_nodes=2, rare_classes=3, samples=900)
    held = [set(problem._images.train.labels[share].tolist()) for share in problem._shares]
    assert held == [{7, 8, 9}] * 2 + [set(range(7))] * 4
