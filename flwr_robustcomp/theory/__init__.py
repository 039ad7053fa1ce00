"""Convergence guarantees as functions: those of the paper's sections 4 to 6, and our extensions. Nothing here imports flwr.

From the paper (Ghosh et al., 2020): `conditions` (the contraction factor delta that Theorems 1 and 2 require of a compressor),
`error_floor` (their error floor) and `error_feedback` (Theorem 3). `coverage` checks a configuration against them, and `cost`
counts its bytes.

Our extensions: `projection` (projecting compressors), `trimmed_feedback` (error feedback with Byzantine nodes),
`spectral_filter`, `lag` (a compressed downlink), `research` (the research algorithms) and `privacy.accountant`. docs/theory.md
explains the results, and tests/support/claims searches every bound for a counterexample.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import lazy_exports

# Imported eagerly: otherwise the module `error_floor` would shadow the function of that name.
from flwr_robustcomp.theory.error_floor import convergence_bound, epsilon_1, epsilon_2, error_floor, failure_probability

if TYPE_CHECKING:
    from flwr_robustcomp.privacy.accountant import noise_for, privacy_spent
    from flwr_robustcomp.theory.catalogue import CATALOGUE, label
    from flwr_robustcomp.theory.conditions import (
        Form,
        Theorem,
        allowed_trims,
        contraction,
        is_covered,
        largest_alpha,
        largest_byzantine,
        needed_delta,
    )
    from flwr_robustcomp.theory.cost import Cost, Traffic, downlink, traffic, uplink
    from flwr_robustcomp.theory.coverage import Adversary, Coverage, cover, shortfall
    from flwr_robustcomp.theory.error_feedback import ErrorFeedback
    from flwr_robustcomp.theory.lag import lag_factor, memoryless_floor, replica_lag
    from flwr_robustcomp.theory.projection import ProjectedDescent, progress
    from flwr_robustcomp.theory.research.both_ways import ByzEF21BC, FeedbackBothWays
    from flwr_robustcomp.theory.research.delayed_momentum import DeMoA, sampling_failure
    from flwr_robustcomp.theory.research.learnt_hessians import LearntHessians
    from flwr_robustcomp.theory.research.node_estimates import ByzDM21
    from flwr_robustcomp.theory.research.primal_feedback import PrimalErrorFeedback, sampling_noise
    from flwr_robustcomp.theory.research.server_momentum import RoSDHB
    from flwr_robustcomp.theory.research.trimmed_cubic import TrimmedCubic, step_spread
    from flwr_robustcomp.theory.research.trimmed_newton import TrimmedNewton
    from flwr_robustcomp.theory.research.variance_reduction import ByzDashaPage
    from flwr_robustcomp.theory.spectral_filter import (
        filtered_contraction,
        filtered_floor,
        honest_loss,
        payload_scatter,
        rounding_scatter,
        stopped_bias,
    )
    from flwr_robustcomp.theory.trimmed_feedback import TrimmedErrorFeedback, delta_for_feedback, feedback_contraction
else:
    __getattr__, __dir__ = lazy_exports(__name__)

__all__ = [
    "CATALOGUE",
    "Adversary",
    "ByzDM21",
    "ByzDashaPage",
    "ByzEF21BC",
    "Cost",
    "Coverage",
    "DeMoA",
    "ErrorFeedback",
    "FeedbackBothWays",
    "Form",
    "LearntHessians",
    "PrimalErrorFeedback",
    "ProjectedDescent",
    "RoSDHB",
    "Theorem",
    "Traffic",
    "TrimmedCubic",
    "TrimmedErrorFeedback",
    "TrimmedNewton",
    "allowed_trims",
    "contraction",
    "convergence_bound",
    "cover",
    "delta_for_feedback",
    "downlink",
    "epsilon_1",
    "epsilon_2",
    "error_floor",
    "failure_probability",
    "feedback_contraction",
    "filtered_contraction",
    "filtered_floor",
    "honest_loss",
    "is_covered",
    "label",
    "lag_factor",
    "largest_alpha",
    "largest_byzantine",
    "memoryless_floor",
    "needed_delta",
    "noise_for",
    "payload_scatter",
    "privacy_spent",
    "progress",
    "replica_lag",
    "rounding_scatter",
    "sampling_failure",
    "sampling_noise",
    "shortfall",
    "step_spread",
    "stopped_bias",
    "traffic",
    "uplink",
]
