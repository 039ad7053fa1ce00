"""The paper's figures 1 to 3, with the plots and the choice of step sizes that figure 4 shares."""

from __future__ import annotations

import itertools
import json
import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from flwr_robustcomp.errors import ConfigurationError, printable, require
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.simulations.comparison.compare import or_infinite
from flwr_robustcomp.simulations.records.provenance import versions
from flwr_robustcomp.simulations.runs.sweep import Finished, run_cells
from flwr_robustcomp.simulations.scenario import Scenario

Runs = Sequence[Sequence[float]]
"""A metric's values, indexed by run and then by round."""

Line = tuple[str, Runs]
"""One plotted curve: its legend label, and the runs to average."""

Panel = tuple[str, Sequence[Line]]
"""One subplot: its title and its curves."""

# Okabe and Ito's palette, which is safe for colour-blind readers; black last, for references. Dashes and markers survive a
# print in grey, where several of the colours look the same.
_COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#B8A900", "#000000")
_MARKERS = "osD^vPX*"
_STYLES = ("-", "--", "-.", ":")

_MARKED = 8
"""The approximate number of markers per line. They are staggered, so that coinciding lines stay visible."""

_LABELS = {"accuracy": "accuracy (%)", "error": "error ||w - w*||"}


def draw(
    path: Path,
    title: str,
    panels: Sequence[Panel],
    *,
    metric: str,
    first_round: int = 0,
    styles: Mapping[str, tuple[int, int]] | None = None,
) -> None:
    """Plot the mean curves of runs with min-max bands, and save the figure.

    Parameters
    ----------
    path : Path
        The output file: ``.png``, ``.svg`` or ``.pdf``.
    panels : sequence of (title, lines)
        Subplots, side by side with a shared vertical axis.
    metric : str
        The vertical axis's label. Accuracy is shown in percent, and anything else on a logarithmic scale unless it is negative.
    first_round : int
        The round of the first value.
    styles : mapping of str to (int, int), optional
        Maps a line's label to (index of colour and marker, index of dash pattern); by default in order of appearance.
    """
    try:
        from matplotlib.figure import Figure  # noqa: PLC0415 (an extra)
    except ImportError as error:
        raise ConfigurationError("matplotlib is not installed: pip install matplotlib") from error
    labels = list(dict.fromkeys(label for _, lines in panels for label, _ in lines))
    looks = dict(styles or {label: (i, i % len(_STYLES) + i // len(_COLOURS)) for i, label in enumerate(labels)})
    figure = Figure(figsize=(max(6.4, 4.6 * len(panels)), 4.8), dpi=200, layout="constrained")
    axes = figure.subplots(1, len(panels), sharey=True, squeeze=False)[0]
    scale = 100 if metric == "accuracy" else 1
    handles: dict[str, Any] = {}
    shown: list[float] = []
    for axis, (name, lines) in zip(axes, panels, strict=True):
        for place, (label, runs) in enumerate(lines):
            columns = [[_finite(scale * value) for value in column] for column in zip(*runs, strict=False)]
            rounds = range(first_round, first_round + len(columns))
            means = [sum(column) / len(column) for column in columns]
            shown += means
            look = _look(looks[label], place, len(columns))
            (handles[label],) = axis.plot(rounds, means, linewidth=1.6, label=label, **look)
            if len(runs) > 1:
                low, high = [min(column) for column in columns], [max(column) for column in columns]
                axis.fill_between(rounds, low, high, color=look["color"], alpha=0.15, linewidth=0)
        axis.set_title(_literal(name), fontsize=10)
        axis.set_xlabel("round")
        axis.xaxis.get_major_locator().set_params(integer=True)
        axis.grid(visible=True, which="major", alpha=0.3)
    positive = [mean for mean in shown if mean > 0]
    if metric != "accuracy" and positive and not any(mean < 0 for mean in shown):
        _logarithmic(axes[0], min(positive), max(positive))
    axes[0].set_ylabel(_literal(_LABELS.get(metric, metric)))
    figure.suptitle(_literal(title), fontsize=12)
    figure.legend(
        handles.values(),
        [_literal(label) for label in handles],
        title=_said([runs for _, lines in panels for _, runs in lines]),
        loc="outside lower center",
        ncols=math.ceil(len(handles) / math.ceil(len(handles) / 3)),  # rows of equal length, three names at most
        fontsize=9,
        handlelength=3.5,
    )
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        figure.savefig(path, bbox_inches="tight")  # a legend of long labels is wider than the figure
    except OSError as error:
        raise ConfigurationError(f"out must be a writable folder, got {str(path.parent)!r}: {error.strerror}") from error


def _literal(text: str) -> str:
    """Escape text so that matplotlib draws it literally, and does not parse it as mathematics."""
    return "\n".join(printable(line) for line in text.split("\n")).replace("$", r"\$")


def _look(look: tuple[int, int], place: int, length: int) -> dict[str, Any]:
    """Return matplotlib's style options for a line of ``length`` points.

    ``look`` holds the indices of its colour and dash pattern. ``place``, the line's index in the plot, staggers its markers.
    """
    step = max(1, length // _MARKED)
    return {
        "color": _COLOURS[look[0] % len(_COLOURS)],
        "linestyle": _STYLES[look[1] % len(_STYLES)],
        "marker": _MARKERS[look[0] % len(_MARKERS)],
        "markersize": 4.5,
        "markevery": (place * step // _MARKED, step),
    }


def _logarithmic(axis: Any, low: float, high: float) -> None:
    """Make the vertical axis logarithmic, with ticks at powers of ten, and also at 2 and 5 if it spans at most two decades.

    Labels are plain numbers, unless the axis spans more than two decades and extends below 0.001 or above 10^6.
    """
    from matplotlib.ticker import FuncFormatter, LogFormatterMathtext, LogLocator, NullFormatter  # noqa: PLC0415 (an extra)

    axis.set_yscale("log")
    far = high > 100 * low
    axis.yaxis.set_major_locator(LogLocator(subs=(1.0,) if far else (1.0, 2.0, 5.0), numticks=9))
    powers = far and not 1e-3 <= low <= high < 1e6
    axis.yaxis.set_major_formatter(LogFormatterMathtext() if powers else FuncFormatter(lambda value, _: f"{value:g}"))
    axis.yaxis.set_minor_formatter(NullFormatter())


def _said(lines: Sequence[Runs]) -> str:
    """Return the legend's title, which gives the number of runs per line and explains the band."""
    counts = sorted({len(runs) for runs in lines})
    if counts in ([], [1]):
        return "1 run"
    several = f"{counts[-1]}" if len(counts) == 1 else f"{counts[0]} to {counts[-1]}"
    return f"mean of {several} runs, band from the smallest to the largest"


def _finite(value: float) -> float:
    """Replace an infinite value by NaN, which leaves a gap in the line and does not stretch the axis."""
    return value if math.isfinite(value) else math.nan


_COARSE = [2.0**k for k in range(-11, -1)]  # 0.0005 ... 0.25


def inverse_smoothness(samples: int, dimension: int) -> float:
    """Return the step size 1/L_F, one over the loss's smoothness, for least squares on N rows of d standard normal entries.

    Theorems 1 to 3 take gamma = c/L_F. With F(w) = (1/2N) ||Aw - b||^2, L_F is the largest eigenvalue of A^T A / N, which
    tends to (1 + sqrt(d/N))^2 (Marchenko and Pastur 1967): 2.25 for the paper's N = 4000, d = 1000.
    """
    return 1.0 / (1.0 + math.sqrt(dimension / samples)) ** 2


def best_step(run: Callable[[Sequence[float]], Sequence[Sequence[RoundRecord]]]) -> tuple[float, dict[str, float]]:
    """Find the constant step size with the smallest final error; return it and the final error of every step tried.

    ``run`` trains once per given step size and returns each run's round records. The search tries the powers of two from 2^-11
    to 2^-2, then refines the best once by factors of sqrt(2).
    """
    errors: dict[float, float] = {}

    def measure(steps: Sequence[float]) -> float:
        new = [step for step in steps if step not in errors]
        errors.update({s: _final(records) for s, records in zip(new, run(new), strict=True)})
        return min(errors, key=lambda step: (errors[step], step))

    coarse = measure(_COARSE)
    best = measure([coarse / math.sqrt(2), coarse * math.sqrt(2)])
    return best, {f"{step:.6g}": errors[step] for step in sorted(errors)}


def largest_descending_step(
    run: Callable[[float], Sequence[RoundRecord]], steps: Sequence[float]
) -> tuple[float, dict[str, list[float]]]:
    """Find the largest step size whose loss falls in every round; return it and the loss curve of every step tried.

    ``run`` trains with one step size and returns the round records. ``steps`` must not be empty, and is tried largest first.
    If no step qualifies, the smallest is returned.
    """
    losses: dict[str, list[float]] = {}
    step = math.nan
    for step in sorted(steps, reverse=True):
        values = [math.inf if record["loss"] is None else float(record["loss"]) for record in run(step)]
        losses[f"{step:g}"] = values
        if all(after < before for before, after in itertools.pairwise(values)):
            break
    return step, losses


def _final(records: Sequence[RoundRecord]) -> float:
    value = records[-1]["error"]
    return math.inf if value is None else float(value)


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
