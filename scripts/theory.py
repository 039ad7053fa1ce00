"""`python -m scripts.theory`: look for a counterexample to every bound of `flwr_robustcomp.theory`; `make theory`.

Each claim is played with thousands of adversaries. It stands while nothing exceeds what is promised; else the command that
repeats the case is printed, and the exit status is 1.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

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

__all__ = ["CLAIMS", "SLACK", "UNBOUNDED", "Searched", "search"]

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


def main() -> None:
    """Search as many cases as the command line asks for."""
    parser = argparse.ArgumentParser(prog="python -m scripts.theory", description=str(__doc__).partition("\n")[0])
    parser.add_argument("--cases", type=int, default=2_000, help="of each claim")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--claim", choices=[claim.__name__ for claim in CLAIMS], help="this claim only")
    parser.add_argument("--case", type=int, help="play this case only")
    options = parser.parse_args()
    numbers = range(options.cases) if options.case is None else [options.case]
    found = {}
    for claim in CLAIMS:
        if options.claim in (None, claim.__name__):
            found[claim] = one = search(claim, numbers, options.seed)
            print(f"{claim.__name__}: {one.largest:.4f} of what is promised, in {one.cases:,} cases", flush=True)
            if not one.stands:
                print(f"  python -m scripts.theory --claim {claim.__name__} --seed {options.seed} --case {one.worst}")
    sys.exit(int(not all(one.stands for one in found.values())))


if __name__ == "__main__":
    main()
