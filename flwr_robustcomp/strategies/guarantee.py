"""Start-up log messages that say which theoretical guarantees apply to a run."""

from __future__ import annotations

import math
from collections.abc import Sequence
from logging import INFO, WARNING
from typing import Literal

from flwr_robustcomp.compressors.packing import Packing
from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.packing.packing import Span
from flwr_robustcomp.compressors.payload import Adversary
from flwr_robustcomp.filters import Filter
from flwr_robustcomp.filters.base import trim_of
from flwr_robustcomp.filters.rules import Rule

_THREAT_MODEL = "docs/reference/threat-model.md"

_USUAL = "outside the proven range, as most deployments are"


def delta_of_spans(spans: Sequence[Span]) -> float | None:
    """Return the model's contraction factor delta: the least among its separately compressed vectors; None if one has none.

    sum_a ||Q(x_a) - x_a||^2 <= sum_a (1 - delta_a) ||x_a||^2 <= (1 - min_a delta_a) ||x||^2.
    """
    deltas = [span.compressor.delta_of(span.shape) for span in spans]
    known = [delta for delta in deltas if delta is not None]
    return min(known) if len(known) == len(deltas) else None


def guarantee_line(
    packing: Packing,
    layout: Layout,
    nodes: int,
    trim: int | float,
    *,
    theorem: Literal[1, 2],
    norm_order: float = 2,
    adversary: Adversary = "arbitrary",
) -> tuple[int, str] | None:
    """Return a log level and a message on why the theorem of Ghosh et al. 2020 does not cover a run; None if it does.

    ``theorem`` is 1 if updates are ranked by reported norm, and 2 if by compressed norm. The check assumes that ``trim`` of the
    first round's ``nodes`` are Byzantine and as many are dropped, and uses the smallest contraction factor delta in the model.
    A "restricted" ``adversary`` compresses honestly, which only a simulation can know.

    The level is WARNING if no delta would satisfy the theorem. It is INFO if only the worst-case delta is too small, as typical
    vectors may do better: the scaled sign guarantees 1/d, but achieves 2/pi on Gaussian vectors.
    """
    from flwr_robustcomp.theory.coverage import cover, shortfall  # noqa: PLC0415 - the default strategy needs `length_line` alone

    trimmed = trim_of(trim, nodes)
    if 2 * trimmed >= nodes:
        return None  # the round is skipped, and reports why
    delta = delta_of_spans(packing.spans(layout))
    lines: list[tuple[int, str]] = []
    for compressor in packing.compressors:
        coverage = cover(
            compressor,
            delta,
            nodes=nodes,
            byzantine=trimmed,
            trim=trimmed,
            theorem=theorem,
            adversary=adversary,
            norm_order=norm_order,
        )
        if (why := shortfall(coverage, compressor)) is not None:
            usual = coverage.would_be(1.0)
            message = (
                f"Theorem {theorem} does not cover {trimmed} Byzantine of {nodes} nodes, the worst that trim={trim} is for: "
                f"{why} (docs/reference/theory.md#outside-the-proven-range)"
            )
            lines.append((INFO, f"{_USUAL}: {message}") if usual else (WARNING, message))
    return max(lines, key=lambda line: line[0], default=None)


def length_line(filters: Sequence[Filter], rule: Rule, nodes: int, trim: int, reach: float) -> str:
    """Return a log message that states the bound on the aggregate's norm, for filters and a rule that no theorem covers.

    ``reach`` bounds the ratio of the aggregate's norm to the largest honest norm when at most ``trim`` of the ``nodes`` are
    Byzantine. It is infinite if no bound is proved.
    """
    defence = "this defence"
    if filters:
        defence = f"the filters {', '.join(stage.name for stage in filters)}"
    head = f"{_USUAL}: no theorem covers {defence} with the rule {rule.name}"
    condition = f"with at most {trim} Byzantine of {nodes} nodes"
    if not math.isfinite(reach):
        return f"{head}: nothing is proved {condition}, not even a bound on the length of the aggregate ({_THREAT_MODEL})"
    bound = f"the aggregate is at most {reach:.3g} times as long as the longest honest update"
    return f"{head}: {condition}, {bound}, but nothing is proved of its error or of convergence ({_THREAT_MODEL})"
