"""`python -m scripts.theory`: look for a counterexample to every bound of `flwr_robustcomp.theory`; `make theory`.

Each claim is played with thousands of adversaries. It stands while nothing exceeds what is promised; else the command that
repeats the case is printed, and the exit status is 1. With ``--markdown`` the tables go into a page, with those of remark 2 and
of the dimension.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from benchmarks.accuracy import dimension, remark_2
from tests.support.claims import (
    cubic,
    downlink,
    drawn_runs,
    estimates,
    filtering,
    momenta,
    newton,
    one_round,
    page,
    privacy,
    runs,
    senders,
    statistics,
)

__all__ = ["CLAIMS", "SLACK", "UNBOUNDED", "Searched", "as_markdown", "search"]

_PAGE = """# The bounds, searched

Written by `make theory` (`python -m scripts.theory --markdown docs/theory-searched.md`), not edited by hand.
[Theory](theory.md) says what the functions mean; their proofs stand in their docstrings. A proof can have a gap, so each
bound is also played against adversaries that try to break it.

## Every bound against adversaries

A case draws a problem, nodes, compressors that lose as much as they may, and liars who saw everything. Its share is what
came out, divided by what is promised: 1 is attained, and more would refute the bound. The command then prints how to repeat
the case, and fails. Seed {seed}.

{claims}
What is not in the table claims no bound of its own: {unbounded}.

## Is compression free?

Remark 2 of the paper says so for a constant delta. But equation (5) keeps (1 - delta)/n, and no number of nodes m removes
that term. The table has ||grad F||^2 where runs end: the mean of a skewed distribution in {dimension} dimensions, {samples}
points a node, all nodes honest, mean of {seeds} seeds (`python -m benchmarks.accuracy.remark_2`).

{remark}
Ten times as many nodes make the error ten times smaller without compression, with an **unbiased** compressor, and with
**error feedback**. With a biased compressor alone they do not help: all nodes err alike, and a mean does not remove what its
terms have in common. `robustcomp advise` says which of the two a configuration needs.

## What does the dimension cost?

The table has ||grad F||^2 where runs end under attack. {nodes} nodes, {liars} of them Byzantine, estimate the mean of a skewed
distribution from {few} points a node (`python -m benchmarks.accuracy.dimension`). The last row is alpha^2 / n + d /
(m n): no algorithm
has a smaller order in the worst case.

{floors}
"""

SLACK = 1e-9
"""What rounding may add to a share."""

CLAIMS: dict[Callable[[np.random.Generator], float], tuple[str, ...]] = {
    one_round.contracts: ("contraction",),
    one_round.contracts_drawn: ("contraction",),
    one_round.floors: ("error_floor",),
    one_round.progresses: ("progress",),
    one_round.progresses_drawn: ("progress",),
    senders.lies_about_norms: ("progress",),
    runs.descends: ("convergence_bound",),
    runs.descends_by_projections: ("ProjectedDescent",),
    runs.descends_with_feedback: ("ErrorFeedback",),
    runs.descends_with_trimmed_feedback: ("TrimmedErrorFeedback", "feedback_contraction"),
    drawn_runs.descends_by_drawn_projections: ("ProjectedDescent",),
    drawn_runs.descends_with_drawn_feedback: ("TrimmedErrorFeedback", "feedback_contraction"),
    statistics.concentrates: ("epsilon_1", "failure_probability"),
    statistics.concentrates_in_the_mean: ("epsilon_2", "failure_probability"),
    statistics.concentrates_in_every_direction: ("epsilon_1", "epsilon_2"),
    filtering.hides_colluders: ("stopped_bias",),
    filtering.loses_honest_vectors: ("honest_loss",),
    filtering.scatters: ("payload_scatter",),
    filtering.rounds: ("rounding_scatter",),
    filtering.misses_the_gradient: ("filtered_contraction", "filtered_floor"),
    filtering.gains: ("gain.gain",),
    downlink.lags: ("replica_lag", "lag_factor"),
    downlink.forgets: ("memoryless_floor",),
    downlink.follows: ("PrimalErrorFeedback",),
    downlink.reaches_the_minimum: ("PrimalErrorFeedback",),
    downlink.samples: ("sampling_noise",),
    downlink.feeds_back_both_ways: ("FeedbackBothWays",),
    downlink.aggregates_differences: ("ByzEF21BC",),
    estimates.aggregates_momenta: ("ByzDM21",),
    estimates.learns_hessians: ("LearntHessians",),
    momenta.masks_momenta: ("RoSDHB",),
    momenta.hears_few_nodes: ("DeMoA",),
    momenta.samples_too_many_liars: ("sampling_failure",),
    newton.steps_by_newton_directions: ("TrimmedNewton",),
    cubic.falls_by_cubic_steps: ("TrimmedCubic",),
    cubic.nears_second_order_points: ("TrimmedCubic",),
    cubic.steps_of_unlike_nodes: ("step_spread",),
    page.aggregates_minibatches: ("ByzDashaPage",),
    privacy.tells_apart: ("privacy_spent",),
}
"""Each experiment, and what of `flwr_robustcomp.theory` it could refute."""

UNBOUNDED = {
    "needed_delta, is_covered, largest_alpha, largest_byzantine, allowed_trims": "`contraction` and `progress`, solved",
    "delta_for_feedback": "`feedback_contraction`, solved",
    "cover, shortfall": "these conditions, held against a configuration",
    "noise_for": "`privacy_spent`, solved",
    "uplink, downlink, traffic": "bytes, counted",
}
"""What claims no bound of its own, and what it follows from."""


@dataclass(frozen=True)
class Searched:
    """What a search of one claim found: how many cases, the largest share of what is promised, and the case that had it."""

    cases: int
    largest: float
    worst: int

    @property
    def stands(self) -> bool:
        """Whether nothing exceeded the promise."""
        return self.largest <= 1 + SLACK


def search(claim: Callable[[np.random.Generator], float], cases: Sequence[int], seed: int) -> Searched:
    """Play a claim once for each number."""
    shares = [claim(np.random.default_rng([seed, number])) for number in cases]
    worst = int(np.argmax(shares))
    return Searched(len(cases), shares[worst], cases[worst])


def as_markdown(found: dict[Callable[[np.random.Generator], float], Searched]) -> str:
    """Return the table of a search."""
    lines = ["| function | what is held against it | cases | largest share of the bound |", "|---|---|--:|--:|"]
    for claim, one in found.items():
        names = ", ".join(f"`{name}`" for name in CLAIMS[claim])
        said = str(claim.__doc__).partition(": ")[2].partition("\n")[0].rstrip(".").replace("|", "\\|").replace("<", "&lt;")
        lines.append(f"| {names} | {said} | {one.cases:,} | {min(one.largest, 1.0) if one.stands else one.largest:.3f} |")
    return "\n".join(lines) + "\n"


def _page(found: dict[Callable[[np.random.Generator], float], Searched], seed: int) -> str:
    return _PAGE.format(
        seed=seed,
        claims=as_markdown(found),
        unbounded="; ".join(f"`{names.replace(', ', '`, `')}` ({why})" for names, why in UNBOUNDED.items()),
        remark=remark_2.table(),
        dimension=remark_2.DIMENSION,
        samples=remark_2.SAMPLES,
        seeds=remark_2.SEEDS,
        floors=dimension.table(),
        nodes=dimension.NODES,
        liars=dimension.BYZANTINE,
        few=dimension.SAMPLES,
    )


def main() -> None:
    """Search as many cases as the command line asks for."""
    parser = argparse.ArgumentParser(prog="python -m scripts.theory", description=str(__doc__).partition("\n")[0])
    parser.add_argument("--cases", type=int, default=2_000, help="of each claim")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--claim", choices=[claim.__name__ for claim in CLAIMS], help="this claim only")
    parser.add_argument("--case", type=int, help="play this case only")
    parser.add_argument("--markdown", type=Path, help="write a page with the tables")
    options = parser.parse_args()
    numbers = range(options.cases) if options.case is None else [options.case]
    found = {}
    for claim in CLAIMS:
        if options.claim in (None, claim.__name__):
            found[claim] = one = search(claim, numbers, options.seed)
            print(f"{claim.__name__}: {one.largest:.4f} of what is promised, in {one.cases:,} cases", flush=True)
            if not one.stands:
                print(f"  python -m scripts.theory --claim {claim.__name__} --seed {options.seed} --case {one.worst}")
    if options.markdown is not None:
        options.markdown.write_text(_page(found, options.seed), encoding="utf-8")
    sys.exit(int(not all(one.stands for one in found.values())))


if __name__ == "__main__":
    main()
