"""Leaves parts of `RootWitness` out, one at a time.

Each finished run is a row of a CSV file, so the command resumes. It ends by printing the means with and without each part.
"""

from __future__ import annotations

import argparse
import contextlib
import csv
import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

from benchmarks.accuracy.federations import ATTACKS, Cell, measure, scenario_of
from benchmarks.pretrained import training
from flwr_robustcomp.defence.root import witness
from flwr_robustcomp.defence.root.judge import Judge, MajoritySigns
from flwr_robustcomp.defence.root.testimony import Testimony
from flwr_robustcomp.defence.root.witness import RootWitness
from flwr_robustcomp.simulations.scenario import Scenario, setup

COLUMNS = ("cell", "without", "seed", "early", "end", "backdoor")

ATTACKED_ROUNDS = 30
SLOW_ROUNDS = 20
"""The rounds of an attacked run, and those of a run with a CNN or with attackers who search."""

FURTHER_ATTACKS = {"idle": {"name": "scaling", "factor": 0.02}}
"""The attacks that `federations` lacks."""


def _zero(result: Any, *_: Any) -> Any:
    return np.zeros_like(result)


def _one(result: Any, *_: Any) -> Any:
    return np.ones_like(result)


class Part(NamedTuple):
    """A function of the root, and the scenario (``cell``) that it is for."""

    owner: Any
    function: str
    cell: str
    neutral: Callable[..., Any] = _zero  # (the function's result, its arguments) -> the result without the part
    column: str = "end"  # the measure that shows its effect

    @contextlib.contextmanager
    def left_out(self) -> Iterator[None]:
        """Replace the function's results."""
        original = getattr(self.owner, self.function)

        def replaced(*args: Any, **kwargs: Any) -> Any:
            return self.neutral(original(*args, **kwargs), *args)

        with mock.patch.object(self.owner, self.function, replaced):
            yield


_FLIPPED = "dirichlet-0.1/root/majority-label-flipping"
_COPIED = "dirichlet-0.5/root/majority-little-is-enough"
_REVERSED = "dirichlet-0.1/root/reversed"
_OVERSHOOT = "equal/root/majority-overshoot"
_SHORT_ROUNDS = "cnn/root/hide"
"""A cell of `benchmarks.pretrained`, whose CNN takes so few steps a round that attackers can leave its statistics behind."""

PARTS = {
    "alert": Part(Judge, "_alert", _FLIPPED, lambda *_: 0.0),
    "held-alert": Part(Judge, "_holds_alert", _FLIPPED),
    "cancel": Part(MajoritySigns, "cancel", _FLIPPED),
    "stalemate": Part(MajoritySigns, "_move_without_best_third", _FLIPPED),
    "collude": Part(MajoritySigns, "collude", _COPIED),
    "collusion": Part(MajoritySigns, "collusion", "dirichlet-0.5/root/majority-late-inner-product"),
    "split": Part(MajoritySigns, "split", "equal/root/majority-hidden-ascent"),
    "neglect": Part(MajoritySigns, "neglect", "dirichlet-0.5/root/majority-push", lambda *_: 0.0),
    "patience": Part(Judge, "_has_helped", _FLIPPED),
    "hostility": Part(Judge, "_is_hostile", "dirichlet-0.1/root/majority-late-reversed-short"),
    "slow-fall": Part(Judge, "_slow_fall", _REVERSED, lambda _, judge, change: change),
    "effort": Part(RootWitness, "_effort", "dirichlet-0.5/root/majority-idle", _one),
    "candidate": Part(RootWitness, "_at_candidate", _OVERSHOOT, lambda *_: None),
    "damping": Part(Testimony, "damping", _OVERSHOOT, _one),
    "favour": Part(Judge, "_favour", "rare-classes/root/none", lambda favour, *_: np.minimum(favour, 0)),
    "bad-start": Part(Judge, "_starts_badly", "one-large/root/majority-label-flipping"),
    "large-sites": Part(RootWitness, "_large_sites", "one-large/root/none", column="early"),
    "statistics": Part(witness, "moved_statistics", _SHORT_ROUNDS, lambda _, rate, old, new: new[0]),
    "scatter": Part(Judge, "_scatter", _REVERSED, lambda *_: 0.0),
    "scores": Part(Testimony, "scores", "equal/root/backdoor", column="backdoor"),
    "kept-trim": Part(RootWitness, "_counted_as_attackers", _REVERSED, lambda _, stage, survivors, excluded: excluded),
}


def short_scenario(cell: str, seed: int, data: Path) -> Scenario:
    """Return a scenario of `federations`, named FEDERATION/SERVER/ATTACK, without compression and with fewer rounds."""
    with mock.patch.dict(ATTACKS, FURTHER_ATTACKS):
        fields = scenario_of(Cell(*cell.split("/")), seed, data).model_dump(exclude_unset=True)
    fields["compressor"] = "identity"
    del fields["downlink"]
    attack = fields.get("attack", {})
    if cell.startswith("cnn") or "search" in attack.get("name", ""):
        fields["rounds"] = SLOW_ROUNDS
    elif attack:
        fields["rounds"] = ATTACKED_ROUNDS
    if "start" in attack:
        attack["start"] = fields["rounds"] // 2 + 1
    return Scenario.parse(fields)


def _accuracies(cell: str, seed: int, data: Path) -> tuple[Any, Any, Any]:
    """Run a cell; return its accuracy in the first rounds and at the end, and a backdoor's success, as far as measured."""
    if cell == _SHORT_ROUNDS:
        training.prepare_process()
        app, server, attack = cell.split("/")
        return "", training.measure(data, app, server, attack, seed, steps=5)["accuracy"], ""
    setup._setup.cache_clear()  # a repeated scenario would get the problem and attackers of its last run
    early, end, backdoor, *_ = measure(short_scenario(cell, seed, data))
    return early, end, backdoor


def _read(path: Path) -> dict[tuple[str, str, int], dict[str, str]]:
    """Return the finished runs by cell, the part left out, and seed."""
    rows = csv.DictReader(path.read_text(encoding="utf-8").splitlines())
    return {(row["cell"], row["without"], int(row["seed"])): row for row in rows}


def main() -> None:
    """Run what the results file lacks, and print the accuracy with and without each part."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="a folder with fashion-mnist/")
    parser.add_argument("--out", type=Path, default=Path("out/root-controls.csv"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[30, 31, 32])
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=[*PARTS])
    parser.add_argument("--cell", help="FEDERATION/SERVER/ATTACK, in the place of each part's own")
    args = parser.parse_args()
    if not args.out.exists():
        args.out.parent.mkdir(parents=True, exist_ok=True)
        args.out.write_text(",".join(COLUMNS) + "\n", encoding="utf-8")

    print("part", "cell", "measure", "with", "without", "gain by seed", sep=" | ")
    for name in args.parts:
        part = PARTS[name]
        cell = args.cell or part.cell
        for seed, without in itertools.product(args.seeds, ("", name)):
            if (cell, without, seed) in _read(args.out):
                continue
            with part.left_out() if without else contextlib.nullcontext():
                results = _accuracies(cell, seed, args.data)
            with args.out.open("a", encoding="utf-8") as file:
                print(cell, without, seed, *results, sep=",", file=file)
        runs = _read(args.out)
        column = part.column if runs[cell, "", args.seeds[0]][part.column] else "end"  # another cell may lack it
        accuracies = np.array([[float(runs[cell, without, seed][column]) for seed in args.seeds] for without in ("", name)])
        gains = accuracies[0] - accuracies[1]
        print(name, cell, column, *accuracies.mean(axis=1).round(1), gains.round(1).tolist(), sep=" | ", flush=True)


if __name__ == "__main__":
    main()
