"""Tables of the contraction factor that each convergence theorem requires; run this module to print them."""

from __future__ import annotations

import math

from flwr_robustcomp.theory.conditions import Form, largest_alpha, needed_delta

_SETTINGS = ((5, 7), (10, 12), (20, 22), (5, 5), (10, 10), (20, 20), (40, 40))
"""The (Byzantine, trimmed) counts among 200 nodes to tabulate: the paper's experiments (section 7), then equal counts."""

_BOTH: tuple[Form, ...] = ("sharp", "projection")

_DELTAS = (("1 (no compression)", 1.0), ("2/pi (scaled sign, Gaussian)", 2 / math.pi), ("0.5", 0.5), ("0.1", 0.1))


def as_markdown() -> str:
    """Return two Markdown tables of the convergence theorems' conditions on a compressor's contraction factor delta.

    The first gives the required delta for each Byzantine count, and the second the tolerated Byzantine share for each delta.
    Both use the limit lambda_0 = 0 of the paper's constant from Young's inequality.
    """
    lines = [
        "| Byzantine, trimmed of 200 | Theorem 1 stated | exact | Theorem 2 stated | exact | sharp, both | projection, both |",
        "|---|--:|--:|--:|--:|--:|--:|",
    ]
    for byzantine, trim in _SETTINGS:
        alpha, beta = byzantine / 200, trim / 200
        first, second = (
            [needed_delta(alpha, beta, theorem=theorem, form=form) for form in ("stated", "exact")] for theorem in (1, 2)
        )
        row = (*first, *second, *(needed_delta(alpha, beta, form=form) for form in _BOTH))
        lines.append(f"| {byzantine}, {trim} | " + " | ".join(f"{delta:.4f}" for delta in row) + " |")
    lines += [
        "",
        "| delta | Theorem 1 stated | exact | Theorem 2 stated | exact | sharp, both | projection, both |",
        "|---|--:|--:|--:|--:|--:|--:|",
    ]
    for name, delta in _DELTAS:
        first, second = (
            [largest_alpha(delta, theorem=theorem, form=form) for form in ("stated", "exact")] for theorem in (1, 2)
        )
        row = (*first, *second, *(largest_alpha(delta, form=form) for form in _BOTH))
        lines.append(f"| {name} | " + " | ".join(f"{alpha:.4f}" for alpha in row) + " |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    print(as_markdown(), end="")
