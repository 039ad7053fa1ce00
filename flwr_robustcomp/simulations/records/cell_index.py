"""The index of a folder's runs (``cells.jsonl``): each run's key, scenario, and facts about its problem and compressor."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from flwr_robustcomp.component import described
from flwr_robustcomp.errors import ConfigurationError, printable
from flwr_robustcomp.observers.records.curves import CELLS_FILE, read_cells
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.observers.records.schema import FORMAT
from flwr_robustcomp.simulations.records.resolved import resolved
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import make_problem
from flwr_robustcomp.strategies.core.guarantee import delta_of_spans

__all__ = ["CELLS_FILE", "cell_lines", "check_folder", "described", "in_words", "read_cells"]


def cell_lines(scenarios: Iterable[Scenario], resumed: Mapping[str, Scenario] | None = None) -> Iterator[RoundRecord]:
    """Yield each scenario's line for ``cells.jsonl``, the index of a folder's runs.

    A line includes facts about the problem and the compressor, so that a report need not build them from an untrusted folder.
    ``resumed`` maps a scenario's hash to the variant that will really run, which keeps the defaults of its checkpoint.
    """
    facts: dict[str, dict[str, Any]] = {}
    models: dict[str, dict[str, Tensor]] = {}
    for asked in scenarios:
        scenario = (resumed or {}).get(asked.key, asked)
        line: RoundRecord = {"format": FORMAT, "cell": asked.key, "scenario": asked.model_dump()}
        line["settings"] = resolved(scenario)
        if app := scenario.app:
            yield {**line, "problem": {"metric": app.label, "better": app.better, "dimension": app.dimension or None}}
            continue
        # The cells of a comparison share problems but for the seed, which changes none of the facts.
        name = json.dumps([scenario.problem.model_dump(), scenario.nodes], sort_keys=True)
        if name not in facts:
            problem = make_problem(scenario)
            models[name] = problem.initial()
            dimension = sum(tensor.numel() for tensor in models[name].values() if tensor.is_floating_point())
            facts[name] = {"metric": problem.metric, "better": problem.better, "dimension": dimension}
        packing = scenario.settings.make_packing()
        yield {
            **line,
            "problem": facts[name],
            "guaranteed_delta": delta_of_spans(packing.spans(packing.layout(models[name]))),
            "projects": all(compressor.projects for compressor in packing.compressors),
        }


def check_folder(out: Path, scenario: Scenario) -> None:
    """Raise `ConfigurationError` if the folder ``out`` holds runs of another scenario; a report would compare the two."""
    others = {line.cell: line.scenario for line in read_cells(out) if line.cell != scenario.key}
    if others:
        first = next(iter(others.values()))
        more = f" and {len(others) - 1} more" if len(others) > 1 else ""
        raise ConfigurationError(
            f"out must hold no other scenario than the one to run, got {str(out)!r} with {in_words(first)}{more}; "
            "give another --out, or delete the folder"
        )


def in_words(fields: dict[str, Any]) -> str:
    """Describe a recorded scenario in one line, or say that this version cannot parse it."""
    try:
        scenario = Scenario.parse(fields)
    except ConfigurationError:
        return "a scenario that this version cannot read"
    attack = f"{scenario.byzantine} x {described(scenario.attack)}" if scenario.byzantine else "no attack"
    parts = (scenario.subject, f"{scenario.nodes} nodes", attack, described(scenario.compressor), described(scenario.strategy))
    return printable(f"{', '.join(parts)}, {scenario.rounds} rounds, seed {scenario.seed}")
