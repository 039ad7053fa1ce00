"""Coverage of a configuration by Theorems 1 and 2, and its shortfall."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import get_args

from flwr_robustcomp._compat.arguments import optional_measured
from flwr_robustcomp.compressors import Compressor
from flwr_robustcomp.compressors.payload import Adversary
from flwr_robustcomp.errors import require
from flwr_robustcomp.theory.catalogue import label
from flwr_robustcomp.theory.conditions import Form, Theorem, needed_delta
from flwr_robustcomp.theory.trimmed_feedback import delta_for_feedback

__all__ = ["Adversary", "Coverage", "cover", "deciding_form", "delta_to_measure", "shortfall"]


@optional_measured
@dataclass(frozen=True)
class Coverage:
    """What a theorem asks of a configuration, and what the configuration has.

    Attributes
    ----------
    theorem : {1, 2}
        Which.
    needed : dict of str to float
        The delta that each form of the condition asks for, `conditions.needed_delta` at the infimum over lambda_0: "stated",
        "exact", and last the one that decides, `deciding_form`. With error feedback the paper states nothing, which is
        infinity here, and "feedback" decides: `trimmed_feedback.delta_for_feedback`.
    measured : float
        The delta that it asks for where that is measured on every update of a run, draws included.
    guaranteed : float or None
        The compressor's delta for every x, in expectation for a randomised one.
    covered : bool
        Whether the guarantee exceeds the last form and nothing else stands against it.
    obstacles : tuple of str
        What puts the configuration outside the theorem whatever delta is.
    """

    theorem: Theorem
    needed: dict[str, float]
    measured: float
    guaranteed: float | None
    covered: bool
    obstacles: tuple[str, ...]

    @property
    def least(self) -> float:
        """The delta that the form that decides asks for."""
        return list(self.needed.values())[-1]

    def would_be(self, delta: float) -> bool:
        """Whether the theorem would cover a run on each of whose updates this delta is measured."""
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
    """Hold a configuration against a theorem.

    Parameters
    ----------
    compressor : Compressor
        Q.
    delta : float or None
        What Q guarantees for the vectors in question, `Compressor.delta_of`.
    nodes, byzantine, trim : int
        m, alpha m and beta m, 0 <= byzantine <= trim < m/2.
    theorem : {1, 2}
        Which.
    adversary : {"restricted", "arbitrary"}
        Whether Byzantine nodes compress honestly. A deployed server cannot know that they do.
    error_feedback : bool
        Whether clients keep residuals.
    norm_order : float
        q of the norm that replies are sorted by.

    Notes
    -----
    Beyond delta, three things stand outside; the order of replies matters only where some are trimmed:

    - a compressor of C_normless under Theorem 2, whose norms say nothing (section 5);
    - a compressor of C_normless under Theorem 1 with arbitrary senders: the report is all that the server has, and a lie.
      With any other compressor both adversaries are alike, because the server sorts by the larger of the reported norm and
      ||Q(x)|| (`conditions.contraction`);
    - a norm of order q other than 2. Footnote 4 admits "any convex norm", but ||x_i||_1 <= ||x_j||_1 bounds ||x_i||_2 by
      sqrt(d) ||x_j||_2 only, and so does the maximum norm. The exception is a compressor whose norms of every order sort alike,
      as the scaled sign's do.

    A randomised compressor stands inside both theorems: replies are sorted after the draw, and the drawn forms of the
    condition are for that; their bounds hold in expectation.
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
    """Return the delta that a theorem asks for where it is measured on every update of a run, draws included.

    Parameters
    ----------
    alpha, beta : float
        Shares of Byzantine and of trimmed nodes, 0 <= alpha <= beta < 1/2.
    theorem : {1, 2}
        Which.
    projects : bool
        Whether the compressor does (`Compressor.projects`).
    error_feedback : bool
        Whether clients keep residuals.
    """
    if error_feedback:
        return delta_for_feedback(alpha, beta, projects=projects)
    return needed_delta(alpha, beta, theorem=theorem, form="projection" if projects else "sharp")


def deciding_form(compressor: Compressor, *, measured: bool = False) -> Form:
    """Return the form of the condition that asks least of a compressor.

    One for projections where it is one, else "sharp"; the drawn one of the two where its delta holds in expectation, unless
    delta is ``measured`` on every update.
    """
    pointwise = measured or compressor.pointwise
    if compressor.projects:
        return "projection" if pointwise else "drawn-projection"
    return "sharp" if pointwise else "drawn"


def shortfall(coverage: Coverage, compressor: Compressor) -> str | None:
    """Return in a few words why a configuration is not covered, None where it is."""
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
