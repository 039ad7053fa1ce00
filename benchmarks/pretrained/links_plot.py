"""Plot the runs of `links`: the mean accuracy against minutes, and the accuracy at which FedAvg levels off."""

from __future__ import annotations

import argparse
from pathlib import Path

from matplotlib.figure import Figure

from benchmarks.harness.deployment.superlink import SUPERNODES
from benchmarks.pretrained.apps import RESULTS, read_runs
from benchmarks.pretrained.links import COMBINATIONS, level_of, mean_curve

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
        curve = mean_curve(read_runs(options.runs, **fields, mbit=options.mbit))
        axes.plot([seconds / 60 for seconds, _ in curve], [100 * accuracy for _, accuracy in curve], label=label, **style)
    level = 100 * level_of(options.runs, options.mbit)
    axes.axhline(level, color="0.4", linestyle=":", label="FedAvg's last three rounds, less a point")
    axes.set(xlabel=f"minutes at {options.mbit:g} Mbit/s", ylabel="test accuracy, %", xlim=(0, None))
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.25)
    axes.legend(frameon=False, loc="lower right")
    figure.savefig(options.out, dpi=130)


if __name__ == "__main__":
    main()
