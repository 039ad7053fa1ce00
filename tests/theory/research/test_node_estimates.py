import pytest

from flwr_robustcomp.theory import ByzDM21


@pytest.mark.parametrize("double", [False, True])
def test_the_floor_is_the_limit_of_the_bound(double):
    problem = {"gap": 1.0, "smoothness": 1.0, "mean_smoothness": 1.0}
    theorem = ByzDM21(**problem, delta=0.1, rounds=10**18, robustness=0.3, beta=0.9, double=double, noise=1.0)
    assert theorem.bound(1e-8) == pytest.approx(theorem.floor, rel=1e-6)
