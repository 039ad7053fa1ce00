"""The learning problems for simulations, listed by name in `PROBLEMS`. Imports no other part of the simulations."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import Registry, lazy_exports

if TYPE_CHECKING:
    from flwr_robustcomp.simulations.problems.base import Problem, Relabel, stamped
    from flwr_robustcomp.simulations.problems.classification import Classification
    from flwr_robustcomp.simulations.problems.digits import Digits
    from flwr_robustcomp.simulations.problems.least_squares import LeastSquares
    from flwr_robustcomp.simulations.problems.logistic_regression import LogisticRegression
    from flwr_robustcomp.simulations.problems.second_order import IllConditioned, PhaseRetrieval, SecondOrder
else:
    __getattr__, __dir__ = lazy_exports(__name__)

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

PROBLEMS: Registry[Callable[..., Problem]] = Registry.of(
    {
        "classification": "simulations.problems.classification:Classification",
        "digits": "simulations.problems.digits:Digits",
        "ill-conditioned": "simulations.problems.second_order:IllConditioned",
        "least-squares": "simulations.problems.least_squares:LeastSquares",
        "logistic-regression": "simulations.problems.logistic_regression:LogisticRegression",
        "phase-retrieval": "simulations.problems.second_order:PhaseRetrieval",
    }
)
"""Every problem by the name that scenarios use."""
