"""Plot the runs of `bits`: the accuracy against the bytes of a round from the third on. Bars give the range over the seeds."""

from __future__ import annotations

import argparse
from pathlib import Path
from statistics import fmean, harmonic_mean
from typing import NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.pretrained.apps import RESULTS, read_runs
from benchmarks.pretrained.bits import SETUPS
from benchmarks.pretrained.training import FIRST_SEED

_STYLES = {
    "FedAvg": {"color": "#B34700", "marker": "s"},
    "the two lines": {"color": "#0072B2", "marker": "o"},
    'the two lines with "auto"': {"color": "#0072B2", "marker": "D", "markerfacecolor": "white"},
    "NNCodec, tuned, without a defence": {"color": "#555555", "marker": "^"},
}
_FEDAVG, _DEFAULT, _AUTO, _NNCODEC = _STYLES


class _Panel(NamedTuple):
    title: str
    limits: tuple[int, int]
    labels: dict[str, str]  # by server


_PANELS = {
    "resnet18": _Panel(
        "ResNet-18; no server has momentum",
        (80, 90),
        {"fedavg": _FEDAVG, "default": _DEFAULT, "auto": _AUTO, "nncodec-1-0": _NNCODEC, "nncodec-3-0": _NNCODEC},
    ),
    "mlp": _Panel(
        "Non-IID MLP; every server has momentum",
        (74, 84),
        {"fedavgm-0.8": _FEDAVG, "default": _DEFAULT, "auto": _AUTO, "nncodec-6-0-0.8": _NNCODEC},
    ),
}


def _draw(axes: Axes, file: Path, app: str, server: str, label: str) -> None:
    seeds = range(FIRST_SEED, FIRST_SEED + SETUPS[app].seeds)
    runs = [read_runs(file, app=app, server=server, attack="none", seed=seed)[0] for seed in seeds]
    accuracies = [run["accuracy"] for run in runs]
    ratios = [ratio for run in runs for ratio in run["fewer_bytes"][2:]]
    share = 1 / harmonic_mean(ratios or [1])  # dense runs record no ratios
    style = _STYLES[label]
    axes.vlines(share, min(accuracies), max(accuracies), color=style["color"], linewidth=1)
    axes.plot(share, fmean(accuracies), linestyle="none", label=label, **style)


def main() -> None:
    """Write the picture."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pretrained.bits_plot", description=__doc__)
    parser.add_argument("--runs", type=Path, default=RESULTS / "bits.jsonl")
    parser.add_argument("--out", type=Path, default=Path("docs/images/bits.png"))
    options = parser.parse_args()
    figure = Figure(figsize=(8.5, 3.4), layout="constrained")
    for axes, (app, panel) in zip(figure.subplots(ncols=2), _PANELS.items(), strict=True):
        for server, label in panel.labels.items():
            _draw(axes, options.runs, app, server, label)
        axes.set(xscale="log", xlim=(1 / 200, 2), ylim=panel.limits)
        axes.set(xlabel="bytes of a round, as a share of FedAvg's", ylabel="test accuracy, %")
        axes.set_title(panel.title, fontsize=11)
        axes.set_xticks([1 / 100, 1 / 10, 1], ["1/100", "1/10", "1"])
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.25)
    figure.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=len(_STYLES), frameon=False)
    figure.savefig(options.out, dpi=130)


if __name__ == "__main__":
    main()
