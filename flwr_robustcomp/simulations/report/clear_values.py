"""Hides the values of an app's configs in a report, and the hashes against which they could be guessed."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.observers.records.schema import CellLine
from flwr_robustcomp.simulations.records.redaction import redacted_message, redacted_round, redacted_warning
from flwr_robustcomp.simulations.scenario.flower_app import FlowerApp
from flwr_robustcomp.simulations.scenario.suite import Suite, SuiteCell

__all__ = ["ClearValues", "redacted_run"]


class ClearValues:
    """Hides the configs of one folder. A number stands for each version of the app's files and configs."""

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}

    def cell(self, cell: SuiteCell) -> SuiteCell:
        """Return a run without the values. Its key changes too, since that is a fast hash of them."""
        if cell.scenario.app is None:
            return cell
        return replace(cell, scenario=cell.scenario.model_copy(update={"app": self._app(cell.scenario.app, cell.swept)}))

    def suite(self, suite: Suite) -> Suite:
        """Return a suite without the values in its base."""
        app = suite.cells()[0].scenario.app if "app" in suite.base else None
        if app is None:
            return suite
        return suite.model_copy(update={"base": suite.base | {"app": self._app(app, ()).model_dump()}})

    def _app(self, app: FlowerApp, swept: Collection[str]) -> FlowerApp:
        number = self._numbers.setdefault(app.model_dump_json(), len(self._numbers) + 1)
        return app.without_values(swept).model_copy(update={"digest": f"version {number}", "config_digest": ""})


def redacted_run(line: CellLine | None, records: Sequence[RoundRecord]) -> tuple[CellLine | None, list[RoundRecord]]:
    """Return the line and the rounds of an app's run without the texts of exceptions."""
    if line is not None:
        failure = line.failure and redacted_message(line.failure)
        line = line.model_copy(update={"failure": failure, "warnings": [redacted_warning(text) for text in line.warnings]})
    return line, [redacted_round(record) for record in records]
