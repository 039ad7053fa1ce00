"""The paper's figures 1 to 3, on its own regression problem (section 7)."""

from __future__ import annotations

import json
import statistics
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from flwr_robustcomp.errors import require
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.simulations.comparison.summary import or_infinite
from flwr_robustcomp.simulations.paper.plots import Panel, draw
from flwr_robustcomp.simulations.paper.step_size import best_step, inverse_smoothness
from flwr_robustcomp.simulations.records.provenance import versions
from flwr_robustcomp.simulations.runs.sweep import Finished, run_cells
from flwr_robustcomp.simulations.scenario import Scenario

__all__ = ["FIGURES", "Curve", "Figure", "recommended_strategy", "reproduce"]

NODES, SAMPLES, DIMENSION, VARIANCE = 200, 4000, 1000, 10.0
"""Node count m, sample count N, dimension d and the variance of the Byzantine noise, as in the paper's section 7."""

PAIRS = ((5, 7), (10, 12), (20, 22))
"""The numbers of (Byzantine, trimmed) nodes in the paper's section 7."""

_PILOT_SEED_OFFSET = 1_000_000
"""Added to the seed of the runs that tune the step size, so that they use other seeds than the plotted runs."""

THRESHOLD, VANILLA, VOTE, RECOMMENDED = "norm-threshold", "vanilla", "majority-vote", "robust-compressed"


@dataclass(frozen=True)
class Curve:
    """The settings of one curve in a figure: the algorithm, and the numbers of Byzantine and trimmed nodes."""

    label: str
    strategy: str
    compressor: str
    error_feedback: bool
    byzantine: int
    trim: int


@dataclass(frozen=True)
class Figure:
    """The definition of a figure: its title and its curves, in legend order.

    ``verdict`` turns the curves' mean final errors into a one-sentence summary.
    """

    title: str
    curves: tuple[Curve, ...]
    verdict: Callable[[dict[Curve, float]], str]


def _gradient(error_feedback: bool) -> tuple[Curve, ...]:
    """Return the curve settings for compressed gradient descent: no attack, then attacked with and without norm trimming."""
    name = "error feedback" if error_feedback else "compressed GD"
    ours = "thresholded error feedback" if error_feedback else "Algorithm 1"
    clean = Curve(f"{name}, no Byzantine", VANILLA, "l1-sign", error_feedback, 0, 0)
    robust = tuple(Curve(ours, THRESHOLD, "l1-sign", error_feedback, b, t) for b, t in PAIRS)
    vanilla = tuple(Curve(f"{name}, no threshold", VANILLA, "l1-sign", error_feedback, b, 0) for b, _ in PAIRS)
    return clean, *robust, *vanilla


def recommended_strategy(trim: int, step_size: float) -> dict[str, Any]:
    """Return ``strategy`` settings for the default defence against ``trim`` attackers."""
    return {"name": RECOMMENDED, "trim": trim, "step_size": step_size}


def _verdict_1(errors: dict[Curve, float]) -> str:
    ours, vanilla = _at(errors, THRESHOLD, 20), _at(errors, VANILLA, 20)
    return (
        f"Figure 1: with 20 Byzantine nodes, Algorithm 1 reaches {ours:.1e}; "
        f"without the threshold the error stalls at {vanilla:.2g}, {vanilla / ours:,.0f} times higher."
    )


def _verdict_2(errors: dict[Curve, float]) -> str:
    ours, vote = _at(errors, THRESHOLD, 20), _at(errors, VOTE, 20)
    return (
        f"Figure 2: with 20 Byzantine nodes, Algorithm 1 reaches {ours:.1e}; "
        f"signSGD with majority vote at its best constant step ends at {vote:.2g}, {vote / ours:,.0f} times higher."
    )


def _verdict_3(errors: dict[Curve, float]) -> str:
    clean, ours, vanilla = _at(errors, VANILLA, 0), _at(errors, THRESHOLD, 20), _at(errors, VANILLA, 20)
    return (
        f"Figure 3: thresholded error feedback under 20 Byzantine nodes ends at {ours:.2g}, {ours / clean:.2f} times "
        f"the {clean:.2g} without any; without it the error stalls at {vanilla:.2g}, {vanilla / clean:,.0f} times higher."
    )


FIGURES: dict[str, Figure] = {
    "figure1": Figure("Algorithm 1 with and without thresholding", _gradient(error_feedback=False), _verdict_1),
    "figure2": Figure(
        "Algorithm 1 and signSGD with majority vote",
        (
            *(c for c in _gradient(error_feedback=False) if c.strategy == THRESHOLD),
            *(Curve("signSGD, majority vote", VOTE, "sign", False, b, 0) for b, _ in PAIRS),
        ),
        _verdict_2,
    ),
    "figure3": Figure("Error feedback with and without thresholding", _gradient(error_feedback=True), _verdict_3),
}
"""The figures by the name that the command line uses."""

RULE = (
    "gradient methods: gamma = 1/L_F with L_F = (1 + sqrt(d/N))^2, the same with and without threshold; majority vote: "
    "the constant step with the smallest error after the last round, on a pilot seed outside the figure's, under the "
    "figure's largest number of Byzantine nodes"
)


def reproduce(
    name: str,
    out: Path,
    *,
    runs: int = 20,
    rounds: int = 200,
    seed: int = 0,
    jobs: int = 1,
    recommended: bool = False,
    advance: Callable[[int, int], None] = lambda done, total: None,
    finished: Finished = lambda scenario, record: None,
) -> str:
    """Run the experiments for one of the paper's figures 1 to 3, and write ``NAME.png`` and ``NAME.json``.

    Parameters
    ----------
    name : str
        A key of `FIGURES`.
    out : Path
        The output folder. Runs that are already recorded there, for any figure, are reused.
    runs : int
        Runs per curve, with the seeds ``seed`` to ``seed + runs - 1``.
    rounds : int
        Rounds per run.
    seed : int
        The first seed.
    jobs : int
        The number of parallel runs.
    recommended : bool
        Whether to add curves for the plugin's default defence, which is not in the paper.
    advance : callable
        Progress callback, called with (rounds just finished, total rounds).
    finished : callable
        Called with each newly run scenario and the record of its last round.

    Returns
    -------
    str
        A one-sentence summary of the result.
    """
    require(name in FIGURES, "figure", name, f"one of {', '.join(FIGURES)}")
    require(runs >= 1, "runs", runs, "at least 1")
    require(rounds >= 1, "rounds", rounds, "at least 1")
    require(seed >= 0, "seed", seed, "at least 0")
    figure = FIGURES[name]
    curves = figure.curves + (_recommended(figure) if recommended else ())
    seeds = range(seed, seed + runs)
    total = len(curves) * runs * rounds

    def run(scenarios: Sequence[Scenario]) -> list[list[RoundRecord]]:
        results = run_cells(scenarios, out, jobs=jobs, advance=lambda done: advance(done, total), finished=finished)
        return [results[scenario.key] for scenario in scenarios]

    steps = {"gradient": inverse_smoothness(SAMPLES, DIMENSION)}
    pilots: dict[str, float] = {}
    if any(curve.strategy == VOTE for curve in curves):
        hardest = max(curves, key=lambda curve: (curve.strategy == VOTE, curve.byzantine))
        pilot_seed = seed + _PILOT_SEED_OFFSET
        total += 12 * rounds  # best_step runs ten coarse and two fine pilots
        steps["vote"], pilots = best_step(lambda trial: run([_scenario(hardest, s, rounds, pilot_seed) for s in trial]))

    records = run([_scenario(curve, _step(curve, steps), rounds, s) for curve in curves for s in seeds])
    errors = {
        curve: [[r["error"] for r in rounds_of[1:]] for rounds_of in records[i * runs : (i + 1) * runs]]
        for i, curve in enumerate(curves)
    }
    settings = {
        "nodes": NODES,
        "samples": SAMPLES,
        "dimension": DIMENSION,
        "noise_variance": VARIANCE,
        "rounds": rounds,
        "runs": runs,
        "seeds": list(seeds),
        "error": "||w_t - w*||_2 after each round, t = 1 ... rounds",
        "step_size_rule": RULE,
        "step_sizes": steps,
        "majority_vote_pilots": pilots,
        "versions": versions(),
    }
    document = {
        "figure": name,
        "settings": settings,
        "curves": [{**_described(c), "step_size": _step(c, steps), "runs": values} for c, values in errors.items()],
    }
    (out / f"{name}.json").write_text(json.dumps(document) + "\n", encoding="utf-8")
    title = f"{figure.title}: {NODES} nodes, scaled sign"
    draw(out / f"{name}.png", title, _panels(errors), metric="error", first_round=1)
    finals = {c: statistics.fmean(or_infinite(run[-1]) for run in values) for c, values in errors.items()}
    beside = f" The default defence ends at {_at(finals, RECOMMENDED, 20):.2g}." if recommended else ""
    return figure.verdict(finals) + beside


def _recommended(figure: Figure) -> tuple[Curve, ...]:
    feedback = all(curve.error_feedback for curve in figure.curves)
    return tuple(Curve("default defence", RECOMMENDED, "l1-sign", feedback, b, t) for b, t in PAIRS)


def _described(curve: Curve) -> dict[str, Any]:
    """Return a curve's entry for the JSON file, with a unique label and the name of the strategy that runs it."""
    setting = f" ({curve.byzantine} Byzantine, {curve.trim} trimmed)" if curve.byzantine else ""
    strategy = THRESHOLD if curve.strategy == VANILLA else curve.strategy
    return {**asdict(curve), "label": curve.label + setting, "strategy": strategy}


def _scenario(curve: Curve, step_size: float, rounds: int, seed: int) -> Scenario:
    strategy: dict[str, Any] = {"name": THRESHOLD, "trim": curve.trim, "step_size": step_size}
    if curve.strategy == VOTE:
        strategy = {"name": VOTE, "step_size": step_size}
    elif curve.strategy == RECOMMENDED:
        strategy = recommended_strategy(curve.trim, step_size)
    return Scenario.parse(
        {
            "problem": {"name": "least-squares", "samples": SAMPLES, "dimension": DIMENSION},
            "nodes": NODES,
            "byzantine": curve.byzantine,
            "attack": {"name": "gaussian-noise", "variance": VARIANCE},
            "compressor": curve.compressor,
            "error_feedback": curve.error_feedback,
            "strategy": strategy,
            "rounds": rounds,
            "seed": seed,
        }
    )


def _step(curve: Curve, steps: dict[str, float]) -> float:
    return steps["vote" if curve.strategy == VOTE else "gradient"]


def _panels(errors: dict[Curve, list[list[float | None]]]) -> list[Panel]:
    """Group the curves into one plot panel per Byzantine count, and add the attack-free curve to every panel.

    ``errors`` holds each curve's errors by run, then by round.
    """
    panels: list[Panel] = []
    for byzantine, trim in PAIRS:
        lines = [
            (curve.label, [[or_infinite(value) for value in run] for run in runs])
            for curve, runs in errors.items()
            if curve.byzantine in (0, byzantine)
        ]
        panels.append((f"{byzantine} Byzantine, {trim} trimmed", lines))
    return panels


def _at(errors: dict[Curve, float], strategy: str, byzantine: int) -> float:
    return next(error for curve, error in errors.items() if (curve.strategy, curve.byzantine) == (strategy, byzantine))
