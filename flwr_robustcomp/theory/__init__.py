"""Convergence guarantees as functions: those of the paper's sections 4 to 6, and our extensions. Nothing here imports flwr.

From the paper (Ghosh et al., 2020): `conditions` (the contraction factor delta that Theorems 1 and 2 require of a compressor),
`error_floor` (their error floor) and `trimmed_feedback` (Theorem 3). `coverage` checks a configuration against them, and
`advice` counts its bytes.

Our extensions: `projection` (projecting compressors), `trimmed_feedback` (error feedback with Byzantine nodes),
`spectral_filter`, `lag` (a compressed downlink), `research` (the research algorithms) and `privacy`.
docs/reference/theory.md explains the results, and tests/support/claims searches every bound for a counterexample.

*The research algorithms.* With the same draws, our Byz-EF21, Byz-DASHA-PAGE and RoSDHB match their authors' code to 1e-12 in
each round (tests/trajectories); the first two were compared with honest nodes and plain means only. FedNL matches if it gets
the previous round's Hessians, as in its authors' code.

*The paper's terms.* Definition 4 is `Compressor.delta`, C_norm is `Compressor.embeds_norm`, k-PCA is the compressor
``low-rank``, and Lemmas 1 and 4 are `contraction`. With `L1Sign`, Algorithm 2 equals Algorithm 1 in the 1-norm, and
``plus_zero=True`` gives the paper's treatment of zeros. In our Algorithm 3 the server applies the step size, which is
equivalent for a constant step and any compressor with Q(c x) = c Q(x).

*Corrections to the paper.*

- Definition 1: the range of lambda is 1/v, not 1/n, and the tail has half the printed exponent.
- Assumptions 3 and 4: the ball is about w_0, while the proof bounds the distance to the minimum.
- Plain sign has no delta. The scaled sign's printed one depends on x.
- QSGD: the rounding probability is misprinted, and delta is negative for large d. ``contraction=True, bucket=None`` is the
  repaired form.
- Section 3.1: its net needs at least d log2(3) bits. ``spherical-net`` and ``cross-polytope`` use fewer than d.
- Equations 2, 3 and 7, Lemmas 2 and 3: the covering needs the diameter instead of d, and a discretisation term. Pass
  ``diameter`` to `epsilon_1` and `epsilon_2`.
- Theorem 1: for beta < alpha (5/4 - alpha) it assumes less than its proof needs. The sharp form of `contraction` closes the
  gap.
- Theorem 2, Remarks 4, 6 and 7: the conditions are stricter than necessary, and C_norm is not needed.
- Theorem 3, Lemma 5: the second constant is twice the proof's (``form="exact"`` in `ErrorFeedback`), and Q(p) = p - e.
- Remarks 2 and 3: biased compression is not free, because (1 - delta) / n remains for any number of nodes. Error feedback or
  unbiasedness removes it (``python -m benchmarks.accuracy.remark_2``).
- Remarks 9 and 10: the first step size hides compression by slowing everything else. The second is wrong near delta = 1; the
  best is at most 1 / (2 L_F).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import lazy_exports

# Imported eagerly: otherwise the module `error_floor` would shadow the function of that name.
from flwr_robustcomp.theory.error_floor import convergence_bound, error_floor

if TYPE_CHECKING:
    from flwr_robustcomp.compressors.payload import Adversary
    from flwr_robustcomp.privacy import noise_for, privacy_spent
    from flwr_robustcomp.theory.conditions import Form, Theorem, needed_delta
    from flwr_robustcomp.theory.projection import progress
    from flwr_robustcomp.theory.research.momentum import DeMoA, RoSDHB
    from flwr_robustcomp.theory.research.node_estimates import ByzDashaPage, ByzDM21
    from flwr_robustcomp.theory.research.primal_feedback import ByzEF21BC, PrimalErrorFeedback
    from flwr_robustcomp.theory.research.second_order import LearntHessians, TrimmedCubic, TrimmedNewton
    from flwr_robustcomp.theory.spectral_filter import filtered_contraction, stopped_bias
    from flwr_robustcomp.theory.trimmed_feedback import ErrorFeedback, TrimmedErrorFeedback
else:
    __getattr__, __dir__ = lazy_exports(__name__)

__all__ = [
    "Adversary",
    "ByzDM21",
    "ByzDashaPage",
    "ByzEF21BC",
    "DeMoA",
    "ErrorFeedback",
    "Form",
    "LearntHessians",
    "PrimalErrorFeedback",
    "RoSDHB",
    "Theorem",
    "TrimmedCubic",
    "TrimmedErrorFeedback",
    "TrimmedNewton",
    "convergence_bound",
    "error_floor",
    "filtered_contraction",
    "needed_delta",
    "noise_for",
    "privacy_spent",
    "progress",
    "stopped_bias",
]
