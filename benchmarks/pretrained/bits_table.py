"""The Markdown table of `bits`. Each row compares a server's runs with those of two bits and of FedAvg on the same seeds."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from statistics import fmean, harmonic_mean, stdev
from typing import Any

from benchmarks.pretrained.training import LONGER

Run = dict[str, Any]

LATER = 3
"""The first of the later rounds. The second still carries the first step to the nodes."""

HEADER = (
    "| app | server | seeds | accuracy | loss | share of two bits' fall | minus two bits ± standard error "
    "| against FedAvg ± standard error | fewer bytes, later | in the second half | in the whole run | notes |\n"
    "|---|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|---|"
)


def is_ruined(run: Run) -> bool:
    """Return whether a run raised an exception, or ended without a finite loss."""
    return "ruined" in run or not all(map(math.isfinite, run.get("losses", [])))


def _mean(values: Iterable[float], spec: str) -> str:
    values = list(values)
    return format(fmean(values), spec) if values else ""


def _standard_error(values: list[float], spec: str) -> str:
    """Return the standard error of a mean, as a suffix. A single value has none."""
    if len(values) < 2:
        return ""
    return f" ± {stdev(values) / math.sqrt(len(values)):{spec}}"


def _pairs(runs: list[Run], baselines: Sequence[Run]) -> list[tuple[Run, Run]]:
    """Pair each run with the baseline of its seed. Return no pairs if one is missing or ruined."""
    by_seed = {baseline["seed"]: baseline for baseline in baselines if not is_ruined(baseline)}
    if any(run["seed"] not in by_seed for run in runs):
        return []
    return [(run, by_seed[run["seed"]]) for run in runs]


def _fall(run: Run) -> float:
    return run["losses"][0] - run["losses"][-1]


def _share_of_fall(pairs: list[tuple[Run, Run]]) -> str:
    """Return the mean fall in loss in % of the baselines', and the standard error of the paired differences."""
    if not pairs or any(len(run.get("losses", [])) < 2 for pair in pairs for run in pair):
        return ""
    baseline_fall = fmean(_fall(baseline) for _, baseline in pairs)
    if baseline_fall <= 0:
        return ""
    differences = [100 * (_fall(run) - _fall(baseline)) / baseline_fall for run, baseline in pairs]
    return f"{100 + fmean(differences):.1f}{_standard_error(differences, '.1f')} %"


def _paired_difference(pairs: list[tuple[Run, Run]]) -> str:
    """Return the mean difference in accuracy, or else in loss, and its standard error."""
    if all("accuracy" in run for run, _ in pairs):
        differences = [run["accuracy"] - baseline["accuracy"] for run, baseline in pairs]
        spec = ".2f"
    else:
        differences = [run["losses"][-1] - baseline["losses"][-1] for run, baseline in pairs]
        spec = ".4f"
    return _mean(differences, f"+{spec}") + _standard_error(differences, spec)


def _against_fedavg(pairs: list[tuple[Run, Run]]) -> str:
    """Return the difference in points of accuracy, or else the share of FedAvg's fall in loss."""
    if pairs and all("accuracy" in run for run, _ in pairs):
        return f"{_paired_difference(pairs)} points"
    return _share_of_fall(pairs)


def _quality(runs: list[Run], baselines: list[Run], fedavg_runs: Sequence[Run]) -> list[str]:
    if ruined := sum(map(is_ruined, runs)):
        return [f"**{ruined} ruined**", "", "", "", ""]
    pairs = _pairs(runs, baselines)
    accuracy = _mean((run["accuracy"] for run in runs if "accuracy" in run), ".1f")
    loss = _mean((run["losses"][-1] for run in runs if "losses" in run), ".3f")
    return [accuracy, loss, _share_of_fall(pairs), _paired_difference(pairs), _against_fedavg(_pairs(runs, fedavg_runs))]


def _fewer_bytes(runs: list[Run], first_round: int) -> str:
    """Return the saving against FedAvg's ordinary rounds, at equal steps."""
    ratios = [ratio for run in runs for ratio in run["fewer_bytes"][first_round - 1 :]]
    merged = LONGER.get(runs[0]["server"], 1)
    return f"{merged * harmonic_mean(ratios):.1f}" if ratios else ""


def _notes(runs: list[Run]) -> str:
    notes = []
    for field, label in (("broken", "sites called broken"), ("skipped", "rounds skipped")):
        if count := sum(len(run.get(field, [])) for run in runs):
            notes.append(f"{label}: {count}")
    if response_rounds := sum(run.get("response_rounds", 0) for run in runs):
        rounds = sum(len(run["fewer_bytes"]) for run in runs if "response_rounds" in run)
        notes.append(f"`response` dropped a node in {response_rounds} of {rounds} rounds")
    if "slower" in runs[0]:
        notes.append(f"codes {fmean(run['slower'] for run in runs):.0f} times as slowly")
    return "; ".join(notes)


def row(app: str, runs: list[Run], baselines: list[Run], fedavg_runs: Sequence[Run] = ()) -> str:
    """Return the row of one server under one attack. It has no comparison unless every run has a baseline."""
    server = runs[0]["server"]
    if runs[0]["attack"] != "none":
        server += f" under {runs[0]['attack']}"
    second_half = 1 + max(len(run["fewer_bytes"]) for run in runs) // 2
    savings = [_fewer_bytes(runs, first_round) for first_round in (LATER, second_half, 1)]
    cells = [app, server, str(len(runs)), *_quality(runs, baselines, fedavg_runs), *savings, _notes(runs)]
    return f"| {' | '.join(cells)} |"
