"""Plot the runs of `links`: accuracy against minutes, and the accuracy at which FedAvg levels off."""

from __future__ import annotations

import argparse
from itertools import accumulate
from pathlib import Path

from matplotlib.figure import Figure

from benchmarks.harness.deployment.superlink import SUPERNODES
from benchmarks.pretrained.apps import RESULTS, read_runs
from benchmarks.pretrained.links import COMBINATIONS, STOCK, target_of

_RECIPES = {"fedavg": ("FedAvg", "#D55E00", "s"), "default": ("default", "#0072B2", "o")}
_NODES = {"flower": {"linestyle": "--", "markerfacecolor": "white"}, "robustcomp": {"linestyle": "-"}}


def main() -> None:
    """Write the picture."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pretrained.links_plot", description=__doc__)
    parser.add_argument("--runs", type=Path, default=RESULTS / "links.jsonl")
    parser.add_argument("--out", type=Path, default=Path("docs/images/links.png"))
    parser.add_argument("--mbit", type=float, default=10)
    options = parser.parse_args()
    figure = Figure(figsize=(8, 3), layout="constrained")
    axes = figure.subplots()
    for fields in COMBINATIONS.values():
        recipe, colour, marker = _RECIPES[fields["recipe"]]
        label = f"{recipe}, {' '.join(SUPERNODES[fields['supernode']])}"
        style = {"color": colour, "marker": marker, "markersize": 4, **_NODES[fields["supernode"]]}
        for index, run in enumerate(read_runs(options.runs, **fields, mbit=options.mbit)):
            minutes = [*accumulate(record["seconds"] / 60 for record in run["rounds"])]
            accuracies = [100 * record["accuracy"] for record in run["rounds"]]
            axes.plot(minutes, accuracies, label=None if index else label, **style)
    for index, run in enumerate(read_runs(options.runs, **COMBINATIONS[STOCK], mbit=options.mbit)):
        label = "" if index else "FedAvg's last three rounds, less a point"
        axes.axhline(100 * target_of(options.runs, options.mbit, run["seed"]), color="0.4", linestyle=":", label=label)
    axes.set(xlabel=f"minutes at {options.mbit:g} Mbit/s", ylabel="test accuracy, %", xlim=(0, None))
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.25)
    axes.legend(frameon=False, loc="lower right")
    figure.savefig(options.out, dpi=130)


if __name__ == "__main__":
    main()
