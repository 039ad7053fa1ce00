"""The Python entries, in this process. Each member of a registry has a case, so a new one is measured without an edit here."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAvg

from benchmarks.speed.interfaces.case import Case, Prepare, Work
from benchmarks.speed.interfaces.federation import checkpointed, federate, plain, protected, recorded
from flwr_robustcomp import Aggregator, configured_mod, configured_strategy, from_arrays, to_arrays
from flwr_robustcomp.checkpoints import read_snapshot
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE
from flwr_robustcomp.clients import LocalPrivacy
from flwr_robustcomp.compressors import Compressor
from flwr_robustcomp.filters import FILTERS
from flwr_robustcomp.observers import Prometheus
from flwr_robustcomp.simulations import Scenario, run_scenario
from flwr_robustcomp.simulations.attacks import ATTACKS
from flwr_robustcomp.simulations.problems.classification import Classification
from flwr_robustcomp.simulations.scenario.setup import SCENARIO_STRATEGIES
from flwr_robustcomp.strategies.names import FILTER_RULES
from flwr_robustcomp.theory.catalogue import CATALOGUE

__all__ = ["cases"]

_NEEDING_MORE = {
    "byzfl": "the package ByzFL",
    "edge-case-backdoor": "a file of examples",
    "fed-nl": "a problem with Hessians",
}
"""The strategies and attacks that are left out, with what they would need."""

_PARAMETERS: dict[str, dict[str, Any]] = {"cclip": {"tau": 1.0}, "majority-vote": {"step_size": 0.01}}


def cases() -> Iterator[Case]:
    """Yield the cases of the two lines and their options, of the entries for arrays, and of the registries."""
    yield from _federations()
    yield from _arrays()
    sorting, averaging, unattacked = _on_matrix(np.sort), _scenario(strategy="fed-avg"), _scenario()
    for name, entry in CATALOGUE.items():
        coding = functools.partial(_coding, entry.configurations[0])
        yield Case(f"compressor {name}", coding, "a sort", sorting, 100_000, "weights")
    for name in (*SCENARIO_STRATEGIES, *FILTER_RULES):
        if name not in _NEEDING_MORE and name != "fed-avg":
            root = {"root_samples": 50} if name in FILTERS and FILTERS[name].trusts_root else {}
            ours = _scenario(strategy={"name": name, **_PARAMETERS.get(name, {})}, **root)
            yield Case(f"strategy {name}", ours, "fed-avg", averaging, 10, "nodes")
    for name in ATTACKS:
        if name not in _NEEDING_MORE:
            yield Case(f"attack {name}", _scenario(attack=name), "no attack", unattacked, 10, "nodes")


def _federations() -> Iterator[Case]:
    def along(axis: str, run: Callable[..., object]) -> Prepare:
        return lambda size, folder: functools.partial(run, folder, **{axis: size})

    def private(folder: Path, **sizes: int) -> None:
        mods = [configured_mod, LocalPrivacy(epsilon=8.0, clipping_norm=1.0, replies=10)]
        federate(configured_strategy(FedAvg(fraction_evaluate=0.0), {}), mods, **sizes)

    def exported(folder: Path, **sizes: int) -> None:
        protected(folder, on_round=Prometheus(None), **sizes)

    auto = functools.partial(protected, config={"robustcomp.bits": "auto"})
    for axis, size in {"rounds": 10, "nodes": 20, "weights": 200_000}.items():
        yield Case(f"the two lines, by {axis}", along(axis, protected), "FedAvg", along(axis, plain), size, axis)
    additions = [
        ('bits = "auto"', auto, "rounds", 10),
        ("Recorder", recorded, "rounds", 3),
        ("Prometheus", exported, "nodes", 20),
        ("Checkpointed, by rounds", checkpointed, "rounds", 10),
        ("Checkpointed, by weights", checkpointed, "weights", 200_000),
        ("LocalPrivacy", private, "weights", 200_000),
    ]
    for name, run, axis, size in additions:
        yield Case(name, along(axis, run), "the two lines", along(axis, protected), size, axis)


def _arrays() -> Iterator[Case]:
    def aggregating(shape: Callable[[int], tuple[int, int]], rule: Callable[[], Callable[[Any], object]]) -> Prepare:
        return lambda size, folder: functools.partial(rule(), _normal(*shape(size)))

    def median() -> Callable[[torch.Tensor], object]:
        return lambda updates: updates.median(0)

    for axis, size, shape in (("weights", 50_000, lambda size: (20, size)), ("nodes", 50, lambda size: (size, 10_000))):
        yield Case(f"Aggregator, by {axis}", aggregating(shape, Aggregator), "a median", aggregating(shape, median), size, axis)

    def whole_models(size: int, folder: Path) -> Work:
        return functools.partial(Aggregator(), [_model(size, seed) for seed in range(1, 11)], model=_model(size))

    def medians(size: int, folder: Path) -> Work:
        models = [_model(size, seed) for seed in range(1, 11)]
        return lambda: [torch.stack([model[name] for model in models]).median(0) for name in models[0]]

    yield Case("Aggregator, by arrays", whole_models, "a median", medians, 100, "arrays")

    def converting(there_and_back: Callable[[Any], object]) -> Prepare:
        return lambda size, folder: functools.partial(there_and_back, _model(size))

    ours = converting(lambda model: from_arrays(to_arrays(model)))
    flowers = converting(lambda model: ArrayRecord(model).to_torch_state_dict())
    yield Case("to_arrays and from_arrays", ours, "ArrayRecord", flowers, 200, "arrays")

    def reading(read: Callable[[Path], object]) -> Prepare:
        return lambda size, folder: functools.partial(read, checkpointed(folder, weights=size) / CHECKPOINT_FILE)

    yield Case("read_snapshot", reading(read_snapshot), "its bytes", reading(Path.read_bytes), 200_000, "weights")

    def loading(load: Callable[[Path], object]) -> Prepare:
        return lambda size, folder: functools.partial(load, _table(size, folder))

    sites = loading(lambda path: Classification(5, 0, data="csv", data_dir=str(path), label="y"))
    yield Case("a CSV table", sites, "loadtxt", loading(lambda path: np.loadtxt(path, delimiter=",", skiprows=1)), 500, "rows")


def _normal(rows: int, columns: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(rows, columns, generator=torch.Generator().manual_seed(seed))


def _model(arrays: int, seed: int = 0) -> dict[str, torch.Tensor]:
    return {f"{index}.weight": row.view(10, 20) for index, row in enumerate(_normal(arrays, 200, seed))}


def _table(rows: int, folder: Path) -> Path:
    cells = np.column_stack([np.arange(rows) % 3, _normal(rows, 50).numpy()])
    header = ",".join(["y", *(f"x{index}" for index in range(50))])
    np.savetxt(path := folder / "table.csv", cells, "%g", ",", header=header, comments="")
    return path


def _on_matrix(function: Callable[[Any], object]) -> Prepare:
    return lambda size, folder: functools.partial(function, _normal(1, size).numpy())


def _coding(compressor: Compressor, size: int, folder: Path) -> Work:
    array, rng = _normal(size // 500, 500), np.random.default_rng(0)
    return lambda: compressor.decompress(compressor.compress(array, rng))


def _scenario(**fields: Any) -> Prepare:
    """Simulate three rounds on the digits. Under an attack, a fifth of the nodes are Byzantine."""

    def prepare(nodes: int, folder: Path) -> Work:
        byzantine = nodes // 5 if "attack" in fields else 0
        threshold = {"name": "norm-threshold", "trim": 0.2}
        base = {"problem": "digits", "nodes": nodes, "rounds": 3, "byzantine": byzantine, "strategy": threshold}
        return functools.partial(run_scenario, Scenario.parse(base | fields))

    return prepare
