"""Plot the runs of `links`: accuracy against minutes, for each speed of the link."""

from __future__ import annotations

import argparse
from itertools import accumulate
from pathlib import Path

from matplotlib.figure import Figure

from benchmarks.pretrained.apps import RESULTS, read_runs

_LINES = {"fedavg": ("FedAvg", "#D55E00", "s"), "default": ("default", "#0072B2", "o")}


def main() -> None:
    """Write the picture."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pretrained.links_plot", description=__doc__)
    parser.add_argument("--runs", type=Path, default=RESULTS / "links.jsonl")
    parser.add_argument("--out", type=Path, default=Path("docs/images/links.png"))
    options = parser.parse_args()
    speeds = sorted({run["mbit"] for run in read_runs(options.runs, recipe="default")})
    figure = Figure(figsize=(8, 3.2), layout="constrained")
    for axes, mbit in zip(figure.subplots(1, len(speeds), sharey=True, squeeze=False)[0], speeds, strict=True):
        for recipe, (label, colour, marker) in _LINES.items():
            for index, run in enumerate(read_runs(options.runs, recipe=recipe, mbit=mbit)):
                minutes = [*accumulate(record["seconds"] / 60 for record in run["rounds"])]
                accuracies = [100 * record["accuracy"] for record in run["rounds"]]
                axes.plot(minutes, accuracies, color=colour, marker=marker, label=None if index else label)
        axes.set(title=f"{mbit:g} Mbit/s", xlabel="minutes", xlim=(0, None))
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.25)
    figure.axes[0].set_ylabel("test accuracy, %")
    figure.axes[0].legend(frameon=False, loc="lower right")
    figure.savefig(options.out, dpi=130)


if __name__ == "__main__":
    main()
