"""The paper's Theorem 3: convergence of compressed gradient descent with error feedback and honest nodes, and step sizes."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal

from flwr_robustcomp.errors import require

__all__ = ["ErrorFeedback"]


@dataclass(frozen=True, kw_only=True)
class ErrorFeedback:
    """Convergence bound and step sizes for the paper's Algorithm 3: error feedback with honest nodes.

    Parameters
    ----------
    gap : float
        Initial optimality gap F(w_0) - F(w*), positive.
    smoothness : float
        Smoothness constant L_F of the loss F, positive.
    lipschitz : float
        L: every local loss is L-Lipschitz, that is ||grad F_i|| <= L (Assumption 5), positive.
    delta : float
        Contraction parameter of the compressor, in (0, 1]. If it holds in expectation, so does the bound.
    rounds : int
        Number of rounds T; the iterates are w_0 to w_T.
    form : {"stated", "exact"}
        The bound as Theorem 3 states it, or with the constant that its proof gives.

    Notes
    -----
    For the step size gamma and x = gamma L_F in (0, 1), the bound on the smallest squared gradient norm is A / (x (1 - x)) + B
    x^2 / (1 - x), A = 2 L_F gap / (T + 1). The theorem states B = 8 L^2 (1 - delta) / delta^2. Its proof gives half of that: it
    drops the 1/2 of gamma L_F^2 / 2 ||e||^2 when Lemma 5 bounds the residual e. Lemma 5 is loose too. With s = sqrt(1 - delta),
    ||e_{t+1}|| <= s (||e_t|| + gamma L) sums to s / (1 - s) gamma L, and (s / (1 - s))^2 = (1 - delta) (1 + s)^2 / delta^2 <= 4
    (1 - delta) / delta^2. "exact" makes both corrections: B = L^2 (1 - delta) (1 + s)^2 / delta^2. The same holds for the root
    mean square where delta holds in expectation.

    The best step size (remark 10): the derivative of the bound vanishes where B x^3 (2 - x) = A (1 - 2 x), whose left side
    grows from 0 and whose right side falls to 0 at x = 1/2: one root, in (0, 1/2], found by bisection. For B >> A it is (A / (2
    B))^(1/3), that is gamma = (gap delta^2 / (8 L_F^2 L^2 (1 - delta) (T + 1)))^(1/3) with the stated B, and the bound 6 (gap
    L_F L)^(2/3) ((1 - delta) / delta^2)^(1/3) / (T + 1)^(2/3): the paper's rate. It is not the rate for delta near 1, where it
    would tend to 0: the step may not exceed 1 / (2 L_F), and the bound never falls below 8 L_F gap / (T + 1), which it reaches
    at delta = 1. For delta near 0 the bound is weaker than the trivial ||grad F||^2 <= L^2 until T is about 6^(3/2) L_F gap /
    (L^2 delta): rounds grow like 1/delta, that is like d for a compressor that guarantees 1/d.
    """

    gap: float
    smoothness: float
    lipschitz: float
    delta: float
    rounds: int
    form: Literal["stated", "exact"] = "stated"

    def __post_init__(self) -> None:
        for name in ("gap", "smoothness", "lipschitz"):
            require(getattr(self, name) > 0, name, getattr(self, name), "positive")
        require(0 < self.delta <= 1, "delta", self.delta, "in (0, 1]")
        require(self.rounds >= 1, "rounds", self.rounds, "at least 1")
        require(self.form in ("stated", "exact"), "form", self.form, "stated or exact")

    def bound(self, step_size: float) -> float:
        """Return the upper bound on the smallest squared gradient norm of a run, for a step size in (0, 1 / ``smoothness``)."""
        x = step_size * self.smoothness
        require(0 < x < 1, "step_size", step_size, f"in (0, 1/L_F = {1 / self.smoothness:g})")
        return self._descent / (x * (1 - x)) + self._compression * x**2 / (1 - x)

    @property
    def remark_9(self) -> float:
        """The step size of the paper's remark 9, 1 / (L_F sqrt(T + 1)), which gives "compression for free".

        Over T rounds, the convergence bound's compression term then falls like 1/T, faster than its descent term, 1/sqrt(T).
        The price is slower descent: without compression, the step size 1 / (2 L_F) achieves 1/T. L_F is the smoothness.
        """
        return 1 / (self.smoothness * math.sqrt(self.rounds + 1))

    @property
    def remark_10(self) -> float:
        """The step size that minimises the convergence bound (the paper's remark 10); it is below 1 / ``smoothness``."""
        low, high = 0.0, 0.5
        for _ in range(200):
            x = (low + high) / 2
            rising = self._compression * x**3 * (2 - x) >= self._descent * (1 - 2 * x)
            low, high = (low, x) if rising else (x, high)
        return high / self.smoothness

    @property
    def remark_10_asymptotic(self) -> float:
        """The approximately optimal step size for many rounds or strong compression, in closed form; infinite if lossless."""
        if self._compression == 0:
            return math.inf
        return math.cbrt(self._descent / (2 * self._compression)) / self.smoothness

    @property
    def _descent(self) -> float:
        return 2 * self.smoothness * self.gap / (self.rounds + 1)

    @property
    def _compression(self) -> float:
        s = math.sqrt(1 - self.delta)
        constant = 8.0 if self.form == "stated" else (1 + s) ** 2
        return constant * self.lipschitz**2 * (1 - self.delta) / self.delta**2
