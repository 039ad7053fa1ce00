"""Checks of whether the paper's convergence Theorems 1 and 2 apply to a configuration, and the reason if they do not."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import get_args

from flwr_robustcomp.compressors import Compressor
from flwr_robustcomp.compressors.payload import Adversary
from flwr_robustcomp.errors import require
from flwr_robustcomp.theory.conditions import Form, Theorem, needed_delta
from flwr_robustcomp.theory.trimmed_feedback import delta_for_feedback


@dataclass(frozen=True)
class Coverage:
    """The contraction factor delta that a convergence theorem requires of the compressor, and whether a configuration meets it.

    Attributes
    ----------
    theorem : {1, 2}
        The paper's theorem that was checked.
    needed : dict of str to float
        Three thresholds for delta: the printed one ("stated"), the one that the paper's proof needs ("exact"), and the lowest
        that we prove (under the key `deciding_form`). All take the paper's free constant lambda_0 to 0. With error feedback the
        first two are infinite, and the third key is "feedback".
    measured : float
        The threshold that applies instead if delta is measured on every compressed update of a run.
    guaranteed : float or None
        The compressor's delta for every x; in expectation if it is randomised.
    covered : bool
        Whether ``guaranteed`` exceeds the last entry of ``needed`` and there are no obstacles.
    obstacles : tuple of str
        Reasons why the theorem does not apply, whatever delta is.
    """

    theorem: Theorem
    needed: dict[str, float]
    measured: float
    guaranteed: float | None
    covered: bool
    obstacles: tuple[str, ...]

    @property
    def least(self) -> float:
        """The threshold that the compressor's guaranteed contraction factor must exceed for the theorem to apply."""
        return list(self.needed.values())[-1]

    def would_be(self, delta: float) -> bool:
        """Whether the checked convergence theorem would apply if every update had the measured contraction factor ``delta``."""
        return not self.obstacles and delta > self.measured


def cover(
    compressor: Compressor,
    delta: float | None,
    *,
    nodes: int,
    byzantine: int,
    trim: int,
    theorem: Theorem,
    adversary: Adversary = "arbitrary",
    error_feedback: bool = False,
    norm_order: float = 2,
) -> Coverage:
    """Check whether the paper's convergence Theorem 1 or 2 applies to a compressor and these node counts.

    Parameters
    ----------
    compressor : Compressor
        The uplink compressor Q.
    delta : float or None
        The guaranteed contraction factor of Q for the update's shape (`Compressor.delta_of`); None if it has none.
    nodes, byzantine, trim : int
        The numbers of all, Byzantine and trimmed nodes (m, alpha m, beta m); 0 <= byzantine <= trim < m/2.
    theorem : {1, 2}
        The paper's theorem to apply.
    adversary : {"restricted", "arbitrary"}
        "restricted" assumes that Byzantine nodes compress honestly, which a deployed server cannot verify.
    error_feedback : bool
        Whether clients keep residuals.
    norm_order : float
        The order q of the norm that replies are sorted by.

    Notes
    -----
    If any replies are trimmed, three cases are not covered, whatever delta is:

    - Theorem 2 with a compressor whose output loses the magnitude of x, such as the plain sign (C_normless, section 5);
    - Theorem 1 with such a compressor and the arbitrary adversary: the server has only the reported norm, which may be false.
      With any other compressor the two adversaries are equivalent, because the server sorts by the larger of the reported norm
      and ||Q(x)|| (`conditions.contraction`);
    - a norm of order q other than 2. Footnote 4 admits "any convex norm", but ||x_i||_1 <= ||x_j||_1 bounds ||x_i||_2 by
      sqrt(d) ||x_j||_2 only, and so does the maximum norm. The exception is a compressor whose norms all give the same ranking,
      such as the scaled sign.

    Both theorems cover randomised compressors, with bounds that hold in expectation (the "drawn" forms of the condition).
    """
    require(adversary in get_args(Adversary), "adversary", adversary, f"one of {', '.join(get_args(Adversary))}")
    obstacles = []
    if trim and theorem == 2 and not compressor.embeds_norm:
        obstacles.append("its output does not embed the norm")
    if trim and theorem == 1 and adversary == "arbitrary" and not compressor.embeds_norm:
        obstacles.append("its output does not embed the norm, and a client that lies may report any")
    if trim and norm_order != 2 and not (theorem == 2 and compressor.name == "l1-sign"):
        obstacles.append(f"replies are sorted by the l{norm_order:g} norm, and the proofs need the l2 norm")
    alpha, beta = byzantine / nodes, trim / nodes

    def guaranteed() -> float:
        if error_feedback:
            return delta_for_feedback(alpha, beta, projects=compressor.projects, drawn=not compressor.pointwise)
        return needed_delta(alpha, beta, theorem=theorem, form=deciding_form(compressor))

    def printed(form: Form) -> float:
        return math.inf if error_feedback else needed_delta(alpha, beta, theorem=theorem, form=form)

    needed = {"stated": printed("stated"), "exact": printed("exact")}
    last = "feedback" if error_feedback else deciding_form(compressor)
    needed[last] = guaranteed()
    measured = delta_to_measure(alpha, beta, theorem=theorem, projects=compressor.projects, error_feedback=error_feedback)
    covered = not obstacles and delta is not None and delta > needed[last]
    return Coverage(theorem, needed, measured, delta, covered, tuple(obstacles))


def delta_to_measure(
    alpha: float, beta: float, *, theorem: Theorem = 2, projects: bool = False, error_feedback: bool = False
) -> float:
    """Return the threshold that every update's measured contraction factor must exceed for a convergence theorem to apply.

    ``alpha`` and ``beta`` are the shares of Byzantine and of trimmed nodes, 0 <= alpha <= beta < 1/2. ``projects`` says whether
    the compressor is an orthogonal projection, and ``error_feedback`` whether clients keep residuals.
    """
    if error_feedback:
        return delta_for_feedback(alpha, beta, projects=projects)
    return needed_delta(alpha, beta, theorem=theorem, form="projection" if projects else "sharp")


def deciding_form(compressor: Compressor, *, measured: bool = False) -> Form:
    """Return the name of the weakest condition on the contraction factor delta that is proved for this kind of compressor.

    An orthogonal projection such as top-k gets "projection", and any other compressor "sharp". If delta holds only in
    expectation, they become "drawn-projection" and "drawn", unless ``measured`` says that delta is measured on every update.
    """
    pointwise = measured or compressor.pointwise
    if compressor.projects:
        return "projection" if pointwise else "drawn-projection"
    return "sharp" if pointwise else "drawn"


def shortfall(coverage: Coverage, compressor: Compressor) -> str | None:
    """Return a short reason why the convergence theorem does not apply to the checked configuration; None if it applies."""
    from flwr_robustcomp.theory.catalogue import label  # noqa: PLC0415 (it builds every compressor)

    if coverage.covered:
        return None
    if coverage.obstacles:
        return coverage.obstacles[0]
    if coverage.measured >= 1:
        return "no compressor would do, not even none at all"
    if coverage.least >= 1:
        return "delta must hold for every draw, not in expectation"
    if coverage.guaranteed is None:
        return f"delta must exceed {coverage.least:.3g}, and {label(compressor)} guarantees none"
    return f"delta must exceed {coverage.least:.3g}, and {label(compressor)} guarantees {coverage.guaranteed:.3g}"
