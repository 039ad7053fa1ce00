"""The learning problems for simulations, listed by name in `PROBLEMS`. Imports no other part of the simulations."""

from __future__ import annotations

from collections.abc import Callable

from flwr_robustcomp.simulations.problems.base import Problem, Relabel, stamped
from flwr_robustcomp.simulations.problems.classification import Classification
from flwr_robustcomp.simulations.problems.digits import Digits
from flwr_robustcomp.simulations.problems.ill_conditioned import IllConditioned
from flwr_robustcomp.simulations.problems.least_squares import LeastSquares
from flwr_robustcomp.simulations.problems.logistic_regression import LogisticRegression
from flwr_robustcomp.simulations.problems.phase_retrieval import PhaseRetrieval
from flwr_robustcomp.simulations.problems.second_order import SecondOrder

__all__ = [
    "PROBLEMS",
    "Classification",
    "Digits",
    "IllConditioned",
    "LeastSquares",
    "LogisticRegression",
    "PhaseRetrieval",
    "Problem",
    "Relabel",
    "SecondOrder",
    "stamped",
]

PROBLEMS: dict[str, Callable[..., Problem]] = {
    "classification": Classification,
    "digits": Digits,
    "ill-conditioned": IllConditioned,
    "least-squares": LeastSquares,
    "logistic-regression": LogisticRegression,
    "phase-retrieval": PhaseRetrieval,
}
"""Every problem by the name that scenarios use."""
