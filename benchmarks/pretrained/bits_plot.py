"""Plot the runs of `bits`: the accuracy against the bytes of a round from the third on. Bars give the range over the seeds."""

from __future__ import annotations

import argparse
from pathlib import Path
from statistics import fmean, harmonic_mean
from typing import NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.pretrained.apps import RESULTS, read_runs
from benchmarks.pretrained.training import FIRST_SEED

_FEDAVG = {"color": "#B34700", "marker": "s"}
_PLUGIN = {"color": "#0072B2", "marker": "o"}
_UNDEFENDED = _PLUGIN | {"markerfacecolor": "none", "markersize": "10"}
_NNCODEC = {"color": "#555555", "marker": "^"}


class _Point(NamedTuple):
    server: str
    label: str
    style: dict[str, str]
    label_below: bool = False


_TITLES = {"resnet18": "ResNet-18, fine-tuned", "mlp": "Non-IID MLP; the defence adds momentum"}
_LIMITS = {"resnet18": (77, 90), "mlp": (69, 82)}
_POINTS = {
    "resnet18": [
        _Point("fedavg", "FedAvg", _FEDAVG),
        _Point("default", "the two lines", _PLUGIN),
        _Point("auto", "auto", _PLUGIN),
        _Point("nncodec-5-0", "NNCodec, untuned", _NNCODEC, label_below=True),
    ],
    "mlp": [
        _Point("fedavg", "FedAvg", _FEDAVG),
        _Point("default", "the two lines", _PLUGIN),
        _Point("auto", "auto", _PLUGIN),
        _Point("undefended-auto", "auto, no defence", _UNDEFENDED),
        _Point("nncodec-3-0", "NNCodec", _NNCODEC, label_below=True),
        _Point("nncodec-12-0", "NNCodec", _NNCODEC, label_below=True),
    ],
}


def _draw(axes: Axes, file: Path, app: str, point: _Point) -> None:
    runs = [run for run in read_runs(file, app=app, server=point.server, attack="none") if run["seed"] >= FIRST_SEED]
    accuracies = [run["accuracy"] for run in runs]
    ratios = [ratio for run in runs for ratio in run["fewer_bytes"][2:]]
    share = 1 / harmonic_mean(ratios or [1])  # dense runs record no ratios
    colour = point.style["color"]
    axes.vlines(share, min(accuracies), max(accuracies), color=colour, linewidth=1)
    axes.plot(share, fmean(accuracies), **point.style)
    height = max(accuracies) + 0.6
    if point.label_below:
        height = min(accuracies) - 0.7
    axes.text(share, height, point.label, color=colour, ha="center", va="center", fontsize=9)


def main() -> None:
    """Write the picture."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pretrained.bits_plot", description=__doc__)
    parser.add_argument("--runs", type=Path, default=RESULTS / "bits.jsonl")
    parser.add_argument("--out", type=Path, default=Path("docs/images/bits.png"))
    options = parser.parse_args()
    figure = Figure(figsize=(8.5, 3.2), layout="constrained")
    for axes, (app, points) in zip(figure.subplots(ncols=2), _POINTS.items(), strict=True):
        for point in points:
            _draw(axes, options.runs, app, point)
        axes.set(xscale="log", xlim=(1 / 700, 2), ylim=_LIMITS[app])
        axes.set(xlabel="bytes of a round, as a share of FedAvg's", ylabel="test accuracy, %")
        axes.set_title(_TITLES[app], fontsize=11)
        axes.set_xticks([1 / 100, 1 / 10, 1], ["1/100", "1/10", "1"])
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.25)
    figure.savefig(options.out, dpi=130)


if __name__ == "__main__":
    main()
