"""Keeps a folder's results true to the user's files, and notes how each run went. A run's last line in the index counts."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from flwr_robustcomp._internal.files import open_regular, replacing
from flwr_robustcomp.records.curves import CELLS_FILE, ROUNDS_FILE, Curves, read_cells
from flwr_robustcomp.records.record import Recorder, decoded, writing
from flwr_robustcomp.records.schema import FORMAT, CellLine
from flwr_robustcomp.simulations.records.cell_index import cell_lines
from flwr_robustcomp.simulations.records.inputs import inputs_of
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import too_small_a_trim
from flwr_robustcomp.strategies.report import listed

__all__ = ["RunIndex"]

_LOG = logging.getLogger(__name__)  # not Flower's, which the command line silences


class RunIndex:
    """The ``lines`` of the runs in the folder ``out``, and those ``scenarios`` whose inputs have ``changed``, by key."""

    def __init__(self, out: Path, scenarios: Mapping[str, Scenario]) -> None:
        self._out = out
        self._scenarios = scenarios
        self._inputs = inputs_of(scenarios.values())
        self.lines = {line.cell: line for line in read_cells(out)}
        self.changed: dict[str, list[str]] = {}
        for key, now in self._inputs.items():
            before = self.lines[key].inputs if key in self.lines else None
            if before is not None and before != now:
                self.changed[key] = sorted({name for name, _ in before.items() ^ now.items()})

    def is_done(self, key: str, curves: Curves) -> bool:
        """Whether a run has all its rounds, from the present code and data, and has not failed."""
        has_failed = key in self.lines and self.lines[key].failure is not None
        return len(curves.get(key, ())) == self._scenarios[key].rounds + 1 and key not in self.changed and not has_failed

    def begin(self, runs: Mapping[str, Scenario]) -> None:
        """Enter the runs that start now, as they will really run, and delete their rounds from other code or data."""
        stale = self.changed.keys() & runs
        if stale:
            files = listed(sorted({name for key in stale for name in self.changed[key]}))
            _LOG.warning("note: %s changed, so %d of %d runs start again", files, len(stale), len(self._scenarios))
            self._delete_rounds(stale)  # first, so that no interruption leaves old rounds under the new digests
        self._inputs = inputs_of(self._scenarios.values())  # their modules are imported by now
        for line in cell_lines([self._scenarios[key] for key in runs], runs):
            key = line["cell"]
            self._write(line | {"inputs": self._inputs[key], "warnings": _known_ahead(runs[key])})

    def reuse(self, runs: Mapping[str, Scenario]) -> None:
        """Warn of runs whose rounds are kept, although they may come from other code or data."""
        for key in filter(self.lines.__contains__, runs):
            warnings = []
            if self.lines[key].inputs is None:
                warnings = _known_ahead(runs[key])
                if self._inputs[key]:
                    files = listed(sorted(self._inputs[key]))
                    warnings.append(f"an older release did not record which version of {files} it ran; use another --out")
            elif key in self.changed:
                warnings = [f"its checkpoint is from before {listed(self.changed[key])} changed"]
            if warnings:
                self._amend(key, warnings, inputs=self._inputs[key])

    def end(self, key: str, warnings: Sequence[str], failure: str | None = None) -> None:
        """Note a run's warnings, and the error that ended it."""
        if warnings or failure != self.lines[key].failure:
            self._amend(key, warnings, failure=failure)

    def _amend(self, key: str, warnings: Sequence[str], **fields: Any) -> None:
        line = self.lines[key]
        fields["warnings"] = list(dict.fromkeys([*line.warnings, *warnings]))
        self._write(line.model_dump(exclude_unset=True) | fields | {"format": FORMAT})

    def _write(self, fields: dict[str, Any]) -> None:
        line = CellLine.model_validate(fields)
        if line != self.lines.get(line.cell):
            with Recorder(self._out / CELLS_FILE) as index:
                index(fields)
        self.lines[line.cell] = line

    def _delete_rounds(self, keys: Collection[str]) -> None:
        path = self._out / ROUNDS_FILE
        if not path.exists():
            return
        with writing(path), replacing(path) as new, open_regular(path) as old:
            for text in old:
                with contextlib.suppress(ValueError):  # a damaged line stays, for the report to name
                    if str(decoded(text).get("cell")) in keys:
                        continue
                new.write(text)


def _known_ahead(scenario: Scenario) -> list[str]:
    unfair = too_small_a_trim(scenario)
    return [unfair] if unfair else []
