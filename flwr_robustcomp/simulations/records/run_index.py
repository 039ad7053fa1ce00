"""Keeps a folder's results true to their code and data, and notes how each run went. A run's last line in the index counts.

A kill at any moment loses no finished run. It is copied to `PREVIOUS_FOLDER` before its rounds are deleted, and that copy is
removed only after the last round of its successor. A last round is written after the run's final line in the index.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import shutil
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from flwr_robustcomp._internal.files import open_regular, replacing, sync_folder
from flwr_robustcomp._internal.version import __version__
from flwr_robustcomp.defence.measurements import listed
from flwr_robustcomp.errors import printable, require
from flwr_robustcomp.observers.records.curves import CELLS_FILE, ROUNDS_FILE, cell_line, read_cells, read_curves
from flwr_robustcomp.observers.records.record import Recorder, RoundRecord, decoded, read_records, writing
from flwr_robustcomp.observers.records.schema import FORMAT, CellLine, RoundLine
from flwr_robustcomp.simulations.records.digests import OUTDATED, PACKAGE, UNCHECKED, differing, inputs_of, newest_digests
from flwr_robustcomp.simulations.records.first_round import Fingerprint, FirstRound
from flwr_robustcomp.simulations.records.inputs import Inputs, checked_files
from flwr_robustcomp.simulations.records.redaction import redacted_message
from flwr_robustcomp.simulations.scenario import Scenario

PREVIOUS_FOLDER = "previous-runs"
"""Holds ``KEY.jsonl`` for each finished run whose repeat has not finished: its line of the index, and then its rounds."""

EARLIER_FOLDER = f"before-{__version__}"
"""Holds a folder's records as they were before this release first repeated a run of another one."""

_RESUMED = "its checkpoint is from before "
"""Begins the warning of a run whose rounds come from two versions of its code or data."""

_LOG = logging.getLogger(__name__)  # not Flower's, which the command line silences


class Evidence(NamedTuple):
    """The digests of a run's inputs and the fingerprint of its first round, by which a later sweep judges it."""

    inputs: Inputs
    fingerprint: Fingerprint | None = None


class RunIndex:
    """The ``lines`` of the runs in the folder ``out``, by key, and the state of those that ``scenarios`` asks for."""

    def __init__(self, out: Path, scenarios: Mapping[str, Scenario]) -> None:
        self._out = out
        self._scenarios = scenarios
        self._files = checked_files(scenarios)
        lines = read_cells(out)
        self.lines = {line.cell: line for line in lines}
        self.curves = read_curves(out)  # without the rounds of runs that begin later
        self._newest = newest_digests(lines)
        for folder in (out / PREVIOUS_FOLDER, out / EARLIER_FOLDER):
            require(not folder.is_symlink(), str(folder), "a link", "a folder of its own")

    def is_current(self, key: str) -> bool:
        """Whether a run has all its rounds, from the present code and data, and has not failed."""
        return key in self.lines and self._is_finished(key) and self._is_of_present(self.lines[key])

    def is_done(self, key: str) -> bool:
        """Whether a run is current, or will be after `restore`."""
        return self.is_current(key) or self._restorable(key) is not None

    def needs_check(self, key: str) -> bool:
        """Whether a run is done as far as digests can tell, but has the user's code or data."""
        return self._files[key].is_users and self.is_done(key)

    def first_round(self, key: str) -> FirstRound:
        """Return the first round of a run that was found done, from where `restore` would leave it."""
        line, records = self._done(key)
        return FirstRound(records[:2], line.fingerprint if line else None)

    def metric(self, key: str) -> str:
        """Return the name of a run's main metric; empty if its line does not say."""
        facts = self.lines[key].problem if key in self.lines else None
        return facts.metric if facts else ""

    def restore(self, keys: Collection[str]) -> None:
        """Bring back these finished runs, if their repeat has not finished and their files are as they were."""
        runs = {key: run for key in keys if (run := self._restorable(key)) and not self.is_current(key)}
        self._delete_rounds(runs)
        for key, (line, records) in runs.items():
            self._write(line.model_dump(exclude_unset=True))
            self._complete(key, records)
            self.curves[key] = records

    def begin(self, runs: Mapping[str, Scenario]) -> None:
        """Enter the runs that start now, as they will really run, and set aside the finished runs that they repeat."""
        from flwr_robustcomp.simulations.records.resolved import cell_lines  # noqa: PLC0415 (it loads torch)

        changed = {key: names for key in runs if (names := self._changed(self.lines.get(key)))}
        if changed:
            files = listed(sorted({name for names in changed.values() for name in names}))
            _LOG.warning("note: %s changed, so %d of %d runs start again", files, len(changed), len(self._scenarios))
        self._keep_earlier_release(runs)
        self._set_aside([key for key in runs if key in changed or self._has_last_round(key)])
        for line in cell_lines([self._scenarios[key] for key in runs], runs):
            key = line["cell"]
            self._write(line | {"inputs": self._present(key), "warnings": _known_ahead(runs[key])})

    def resume(self, runs: Mapping[str, Scenario]) -> None:
        """Enter the runs that go on from a checkpoint, and set aside the finished runs that they repeat."""
        self._set_aside([key for key in runs if self._has_last_round(key)])
        self.reuse(runs)

    def reuse(self, runs: Mapping[str, Scenario]) -> None:
        """Enter the present digests for runs whose rounds are kept, with a warning if these may come from other files."""
        for key in filter(self.lines.__contains__, runs):
            line = self.lines[key]
            inputs = self._present(key)
            warnings = [warning for warning in line.warnings if not warning.startswith((OUTDATED, UNCHECKED))]
            if changed := self._changed(line):
                warnings.append(f"{_RESUMED}{listed(changed)} changed")
            self._amend(key, warnings, inputs=inputs)

    def mark_related(self, outdated: Collection[str], known: Collection[str]) -> None:
        """Warn of the folder's other runs that share a module or an app with the ``outdated``, except the ``known`` ones."""
        sources = {source for key in outdated if key in self.lines for source in _sources(self.lines[key])}
        for key, line in list(self.lines.items()):
            if key not in self._scenarios and key not in known and sources & _sources(line):
                self._amend(key, [*line.warnings, UNCHECKED])

    def note_lost(self, key: str, defaults: Collection[str]) -> None:
        """Warn that a run began with these defaults, which no run can have now."""
        if defaults:
            names = printable(listed(sorted(defaults)))
            warning = f"it began with a default of {names} that this release no longer has; use another --out"
            self._amend(key, [*self.lines[key].warnings, warning])

    def note_inputs(self, key: str, inputs: Inputs) -> None:
        """Note what an unfinished run has used so far."""
        self._amend(key, self.lines[key].warnings, inputs=self._files[key].packages | inputs)

    def fail(self, key: str, warnings: Sequence[str], failure: str) -> None:
        """Note a run's warnings, and the error that ended it."""
        if self._scenarios[key].app:
            failure = redacted_message(failure)
        self._amend(key, [*self.lines[key].warnings, *warnings], failure=failure)

    def finish(self, key: str, warnings: Sequence[str], evidence: Evidence, records: Sequence[RoundRecord]) -> None:
        """Note a run's warnings and evidence, and write its remaining ``records``, among which must be the last round."""
        used = self._files[key].packages | self._files[key].without_outputs(evidence.inputs)
        present = self._files[key].present(used)
        inputs = {name: digest for name, digest in used.items() if name in present}  # only a worker may have the others
        warnings = [*self.lines[key].warnings, *warnings]
        if outdated := differing(inputs, present):
            warnings.append(OUTDATED + listed(outdated))
        fields: dict[str, Any] = {"inputs": inputs, "failure": None}
        if evidence.fingerprint:
            fields["fingerprint"] = evidence.fingerprint
        self._amend(key, warnings, **fields)
        self._complete(key, records)

    def _done(self, key: str) -> tuple[CellLine | None, list[RoundRecord]]:
        previous = None if self.is_current(key) else self._restorable(key)
        return previous or (self.lines.get(key), self.curves.get(key, []))

    def _has_last_round(self, key: str) -> bool:
        return key in self.curves and self.curves[key][-1]["round"] >= self._scenarios[key].rounds

    def _is_finished(self, key: str) -> bool:
        has_failed = key in self.lines and self.lines[key].failure is not None
        return len(self.curves.get(key, ())) == self._scenarios[key].rounds + 1 and not has_failed

    def _present(self, key: str) -> Inputs:
        recorded = self.lines[key].inputs if key in self.lines else None
        return self._files[key].present(recorded or ())

    def _changed(self, line: CellLine | None) -> list[str]:
        if line is None:
            return []
        names = differing(inputs_of(line), self._files[line.cell].present(line.inputs or ()))
        return [PACKAGE] if PACKAGE in names else names  # another release may digest the same files differently

    def _is_of_present(self, line: CellLine) -> bool:
        return not self._changed(line) and not any(warning.startswith(_RESUMED) for warning in line.warnings)

    def _keep_earlier_release(self, keys: Collection[str]) -> None:
        """Copy the records, once, before runs of another release are replaced. No edit that could be undone has caused that."""
        folder = self._out / EARLIER_FOLDER
        lines = [self.lines[key] for key in keys if key in self.lines and key in self.curves]
        releases = {inputs_of(line)[PACKAGE].partition(":")[0] for line in lines}
        if releases <= {__version__} or (folder / ROUNDS_FILE).exists():
            return
        records = [path for path in self._out.iterdir() if path.suffix in (".json", ".jsonl") and path.is_file()]
        with writing(folder):
            folder.mkdir(exist_ok=True)
            for path in sorted(records, key=lambda path: path.name == ROUNDS_FILE):  # the rounds show that the copy is whole
                with replacing(folder / path.name) as new, open_regular(path) as old:
                    shutil.copyfileobj(old, new)
                    _sync(new)
            sync_folder(folder)
        _LOG.warning("note: the results of the earlier release stay in %r", str(folder))

    def _previous(self, key: str) -> Path:
        return self._out / PREVIOUS_FOLDER / f"{key}.jsonl"

    def _restorable(self, key: str) -> tuple[CellLine, list[RoundRecord]] | None:
        """Return the run that was set aside, if it is whole and from the present code and data."""
        try:
            fields, *records = read_records(self._previous(key))
            line = cell_line(fields)
            for record in records:
                RoundLine.check({"cell": key, **record})
        except ValueError:  # there is none, or it is damaged
            return None
        is_whole = line.cell == key and len(records) == self._scenarios[key].rounds + 1
        return (line, records) if is_whole and self._is_of_present(line) else None

    def _set_aside(self, keys: Collection[str]) -> None:
        """Delete the rounds of runs, after copying those that are finished."""
        for key in keys:
            if key not in self.lines or not self._is_finished(key):
                continue
            path = self._previous(key)
            with writing(path):
                path.parent.mkdir(exist_ok=True)
                with replacing(path) as file:
                    for record in (self.lines[key].model_dump(exclude_unset=True), *self.curves[key]):
                        file.write(json.dumps(record).encode() + b"\n")
                    _sync(file)
                sync_folder(path.parent)
        self._delete_rounds(keys)

    def _complete(self, key: str, records: Sequence[RoundRecord]) -> None:
        with Recorder(self._out / ROUNDS_FILE) as recorder:
            for record in records:
                recorder({"cell": key, **record})
        with contextlib.suppress(OSError):  # there is no copy, or the folder holds others
            self._previous(key).unlink()
            self._previous(key).parent.rmdir()

    def _amend(self, key: str, warnings: Sequence[str], **fields: Any) -> None:
        fields["warnings"] = list(dict.fromkeys(warnings))
        self._write(self.lines[key].model_dump(exclude_unset=True) | fields | {"format": FORMAT})

    def _write(self, fields: dict[str, Any]) -> None:
        line = CellLine.model_validate(fields)
        inputs = line.inputs or {}
        before = self.lines.get(line.cell)
        # A report takes the last digest of a file in the index for the present one.
        if before is None or line.model_dump() != before.model_dump() or differing(inputs, self._newest):
            with Recorder(self._out / CELLS_FILE) as index:
                index(fields)
        self.lines[line.cell] = line
        self._newest |= newest_digests([line])

    def _delete_rounds(self, keys: Collection[str]) -> None:
        path = self._out / ROUNDS_FILE
        if self.curves.keys().isdisjoint(keys):
            return
        with writing(path), replacing(path) as new, open_regular(path) as old:
            for text in old:
                with contextlib.suppress(ValueError):  # a damaged line stays, for the report to name
                    if str(decoded(text).get("cell")) in keys:
                        continue
                new.write(text)
            _sync(new)
        self.curves = {key: records for key, records in self.curves.items() if key not in keys}


def _sources(line: CellLine) -> set[str]:
    app = line.scenario.get("app")
    folders = [str(app.get("path"))] if isinstance(app, dict) else []
    modules = [name for name in line.inputs or () if name.endswith(".py")]
    return {*modules, *folders}


def _sync(file: BinaryIO) -> None:
    file.flush()
    os.fsync(file.fileno())


def _known_ahead(scenario: Scenario) -> list[str]:
    from flwr_robustcomp.simulations.scenario.setup import too_small_a_trim  # noqa: PLC0415 (it loads torch)

    unfair = too_small_a_trim(scenario)
    return [unfair] if unfair else []
