"""Plot the runs of `slow_nodes` without attack: the mean accuracy of the seeds against virtual time."""

from __future__ import annotations

import argparse
from pathlib import Path

from matplotlib.figure import Figure

from benchmarks.accuracy.slow_nodes import Cell, mean_curve, read_results

_PANELS = {"dirichlet-0.1": "MLP, Dirichlet 0.1", "cnn-dirichlet-0.1": "CNN, Dirichlet 0.1", "own-classes": "MLP, own classes"}
_LINES = {"synchronous": ("#D55E00", "--"), "asynchronous": ("#0072B2", "-")}


def main() -> None:
    """Write the picture."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.accuracy.slow_nodes_plot", description=__doc__)
    parser.add_argument("--runs", type=Path, default=Path("benchmarks/results/slow-nodes.jsonl"))
    parser.add_argument("--out", type=Path, default=Path("docs/images/slow-nodes.png"))
    options = parser.parse_args()
    results, figure = read_results(options.runs), Figure(figsize=(8, 2.9), layout="constrained")
    for axes, (federation, title) in zip(figure.subplots(1, len(_PANELS), sharey=True), _PANELS.items(), strict=True):
        for mode, (colour, style) in _LINES.items():
            axes.plot(*mean_curve(list(results[Cell(federation, mode)].values())), style, color=colour, label=mode)
        axes.set(title=title, xlabel="time, in rounds of a fast node", xlim=(0, None), ylim=(40, 85))
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.25)
    figure.axes[0].set_ylabel("test accuracy, %")
    figure.axes[0].legend(frameon=False, loc="lower right")
    figure.savefig(options.out, dpi=130)


if __name__ == "__main__":
    main()
