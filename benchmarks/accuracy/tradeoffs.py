"""A fixed, quick subset of the benchmarks, which shows what a change of the defence gains and what it costs elsewhere.

Each cell is printed beside its last recorded figure, and then recorded. The seed is one for tuning, so publish none of these.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benchmarks.accuracy import federations, real_sites, sites
from benchmarks.pretrained import training
from benchmarks.pretrained.apps import RESULTS

SEED = 0
FOLDERS = ("fashion-mnist", "heart", "shakespeare", "mnist", *sorted({real.folder for real in real_sites.DATA_SETS.values()}))


def site_accuracy(name: str, site: int, data: Path, seed: int = SEED) -> float:
    """Return the default's accuracy at one site of a federation of `sites`."""
    return sites.measure(data, name, "default", seed)[site]


def real_accuracy(name: str, case: str, data: Path, seed: int = SEED) -> float:
    """Return the default's accuracy at the worst real site from scratch, at the new one, or else at all sound ones."""
    scores = real_sites.measure(data, name, case, "default", seed)
    if case == "scratch":
        return min(scores.sites)
    if case == "trained":
        return scores.sites[real_sites.DATA_SETS[name].newcomer]
    return scores.pooled


def _federation(cell: federations.Cell, measure: str, data: Path) -> float:
    with tempfile.TemporaryDirectory() as prepared:
        federations.prepare(data, Path(prepared))
        values = federations.measure(federations.scenario_of(cell, SEED, Path(prepared)))
    return float(str(values[federations.MEASURES.index(measure)]))


def _deep(app: str, steps: int, attack: str, data: Path) -> float:
    return float(training.measure(data, app, "default", attack, SEED, steps)["accuracy"])


def _accuracy(federation: str, attack: str = "none") -> Callable[[Path], float]:
    return partial(_federation, federations.Cell(federation, "default", attack), "end")


CELLS: dict[str, Callable[[Path], float]] = {
    **{f"{name}, the worst site": partial(real_accuracy, name, "scratch") for name in real_sites.DATA_SETS},
    **{f"{name}, a new site": partial(real_accuracy, name, "trained") for name in real_sites.DATA_SETS},
    "digits, a new site and a reversal": partial(real_accuracy, "digits", "reversed-threefold"),
    "the same under Adam": partial(real_accuracy, "digits-adam", "reversed-threefold"),
    "digits under Adam, posing": partial(real_accuracy, "digits-adam", "posing"),
    "digits under Adam, shrinking": partial(real_accuracy, "digits-adam", "erasing"),
    "digits, labels that go wrong": partial(real_accuracy, "digits", "late-shifted-labels"),
    "a pale site of 3": partial(site_accuracy, "pale-3", -1),
    "a shifted site that joins late": partial(site_accuracy, "shifted-4-late", -1),
    "a shifted site, CNN with BatchNorm": partial(site_accuracy, "cnn-shifted-4-adam", -1),
    "3 sites, one reversed": partial(site_accuracy, "reversed-3", 0),
    "7 sites, one with shifted labels": partial(site_accuracy, "shifted-labels-7", 0),
    "Dirichlet 0.1, no attack": _accuracy("dirichlet-0.1"),
    "log-normal sizes, no attack": _accuracy("log-normal"),
    "Dirichlet 0.1, a reversal": _accuracy("dirichlet-0.1", "reversed"),
    "the same from round 2": _accuracy("dirichlet-0.1", "reversed-from-round-2"),
    "two classes, a reversal": _accuracy("two-classes", "reversed"),
    "non-IID MLP, ascent": partial(_deep, "mlp", 20, "ascent"),
    "Dirichlet 0.1, praise": _accuracy("dirichlet-0.1", "praise"),
    "silos, a late reversal": _accuracy("silos", "late-reversed-short"),
    "equal nodes, hide": _accuracy("equal", "hide"),
    "CNN with BatchNorm, push": partial(_deep, "cnn", 5, "push"),
    "small transformer, hide": partial(_deep, "transformer", 4, "hide"),
    "success of a backdoor, strict": partial(
        _federation, federations.Cell("dirichlet-0.5", "strict", "centre-backdoor"), "backdoor"
    ),
}
"""The accuracies in percent, and last a backdoor's success, as functions of the data folder."""


def main() -> None:
    """Measure every cell, print its change, and record the figures."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.accuracy.tradeoffs", description=__doc__)
    parser.add_argument("data", type=Path, help=f"a folder with {', '.join(FOLDERS)}")
    parser.add_argument("--out", type=Path, default=RESULTS / "tradeoffs.json")
    options = parser.parse_args()
    for folder in FOLDERS:
        if not (options.data / folder).is_dir():
            parser.error(f"data must hold the folder {folder}, got {str(options.data)!r}")
    recorded = json.loads(options.out.read_text(encoding="utf-8")) if options.out.exists() else {}
    training.prepare_process()
    figures = {}
    print(f"{'cell':36}{'now':>7}{'recorded':>10}{'change':>8}")
    for name, measure in CELLS.items():
        figures[name] = round(measure(options.data), 1)
        line = f"{name:36}{figures[name]:7.1f}"
        if name in recorded:
            line += f"{recorded[name]:10.1f}{figures[name] - recorded[name]:+8.1f}"
        print(line, flush=True)
    options.out.write_text(json.dumps(figures, indent=2) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
