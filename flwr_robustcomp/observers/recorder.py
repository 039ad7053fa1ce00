"""`Recorder`, which records a deployment for `robustcomp watch` and `report`, and `Every`, which joins observers."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Literal

from flwr_robustcomp._internal.metric_names import better_of
from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.errors import require
from flwr_robustcomp.observers.records.curves import CELLS_FILE, ROUNDS_FILE, Presence, read_cells, read_curves
from flwr_robustcomp.observers.records.record import Recorder as Lines
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.observers.records.round_record import deployed_record
from flwr_robustcomp.observers.records.schema import BY_ROUND, FORMAT
from flwr_robustcomp.strategies.observer import EVENTS_FILE, Metrics, Observer, harmless
from flwr_robustcomp.strategies.report import RoundReport, RunId
from flwr_robustcomp.wire.flower import LOG


class Recorder(Observer):
    """Write every round of a deployment into a folder, while it runs.

    Parameters
    ----------
    folder : str or Path
        Created if missing. It may hold earlier runs: a resumed run continues its own record, and a new one is added.
    name : str
        The name of the run. `robustcomp watch` and `report` show the default as "run".
    metric : str
        The metric of your evaluation by which the model is judged.
    better : {"higher", "lower"}, optional
        The metric's good direction; by default what its name says. A name that does not say gets "higher", and a warning.

    Raises
    ------
    ConfigurationError
        If the folder cannot be written, or an argument is invalid.

    Notes
    -----
    A round is on disk as soon as it is aggregated. Each evaluation writes it again with its metrics; readers take the last line
    of a round. While the run goes on, it locks a file in the folder, so that readers can tell a slow run from a killed one. If
    the folder becomes unwritable, the run continues without being recorded.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign, NormThreshold
    >>> from flwr_robustcomp.observers import Recorder
    >>> strategy = NormThreshold(compressor=L1Sign(), on_round=Recorder("records"))
    """

    def __init__(
        self,
        folder: str | Path,
        *,
        name: str = "deployment",
        metric: str = "accuracy",
        better: Literal["higher", "lower"] | None = None,
    ) -> None:
        require(bool(name.strip()) and len(name) <= 180, "name", name, "a text of 1 to 180 characters")
        require(bool(metric) and metric not in BY_ROUND, "metric", metric, "the name of a metric of your evaluation")
        require(better in ("higher", "lower", None), "better", better, "'higher' or 'lower'")
        direction = better or better_of(metric)
        if direction is None:
            LOG.warning("Recorder takes a higher %r for better, since the name does not say: pass better= to be sure", metric)
            direction = "higher"
        self.folder = user_path(folder)
        self._name, self._facts = name, {"metric": metric, "better": direction}
        self._cell: str | None = None  # the record that is being written
        self._run: RunId | None = None
        self._is_empty = True
        self._last: RoundRecord = {"round": 0}
        self._planned: int | None = None
        self._presence: Presence | None = None  # from a start on record to its end
        read_cells(self.folder)  # refuses a newer format
        with Lines(self.folder / ROUNDS_FILE):  # report an unwritable folder now, not in the first round
            pass
        LOG.info("Rounds are recorded in %s", self.folder.absolute())

    def __call__(self, report: RoundReport) -> None:
        """Append a training round's statistics to the log on disk. Without checkpoints, round 1 begins a new run."""
        self._enter(report.run, report.round_, restarts=report.round_ == 1 and self._last["round"] > 0)
        if self._presence is None:  # an overridden start goes on after its parent's has ended
            self._start(report.round_ - 1)
        if report.round_ == 1 and self._is_empty:
            self._write({"round": 0})  # readers count rounds from the initial model
        self._write({"round": report.round_, **deployed_record(report)})

    def evaluated(self, server_round: int, metrics: Metrics, seconds: float | None) -> None:
        """Record an evaluation: append the round's statistics to the file again, now with the metrics and duration added."""
        # Flower evaluates the initial model once in a run, before its first round.
        self._enter(getattr(metrics, "run", None), server_round, restarts=server_round == 0)
        known = self._last if server_round == self._last["round"] else {"round": server_round}
        record: RoundRecord = {**known, **{name: value for name, value in metrics.items() if name not in BY_ROUND}}
        if alarm := getattr(metrics, "alarm", None):
            record["alarm"] = alarm
        if best := getattr(metrics, "best", None):
            record["best_so_far"] = best
        if seconds is not None:
            so_far = dict(record.get("seconds", {}))
            # Nodes and server can both evaluate a round.
            record["seconds"] = {**so_far, "evaluation": round(so_far.get("evaluation", 0.0) + seconds, 6)}
        self._write(record)

    def run_started(self, after_round: int, planned_rounds: int | None, run: RunId | None) -> None:
        """Note the planned rounds. A run with checkpoints is found at once, and loses its rounds after the checkpoint."""
        self._planned = planned_rounds
        if run is not None:
            self._cell = None
            self._enter(run, after_round + 1, restarts=False)
            known = {record["round"]: record for record in read_curves(self.folder).get(self._cell or "", [])}
            self._last = known.get(after_round, {"round": after_round})
            self._is_empty = False
            self._append(ROUNDS_FILE, {**self._last, "resumed": True})

    def run_ended(self, *, finished: bool) -> None:
        """Note how the run has ended."""
        try:
            if self._presence is not None:
                self._append(EVENTS_FILE, {"event": "finish" if finished else "stop"})
        finally:
            self._planned = None
            self.close()

    def record_folders(self) -> list[Path]:
        """Return the folder."""
        return [self.folder]

    def close(self) -> None:
        """Release the lock that shows the run as running."""
        if self._presence is not None:
            self._presence.close()
            self._presence = None

    def _enter(self, run: RunId | None, round_: int, *, restarts: bool) -> None:
        """Choose the record of a round: that of its run's identity, or else the present one unless the run ``restarts``."""
        if self._cell is not None and run == self._run and (run is not None or not restarts):
            return
        self._run = run
        if run is not None:
            cell = self._find(run.identity)
        else:
            cell = self._find("") if round_ > 1 else None
        former = None
        if cell is not None:
            self._cell = cell
            self._is_empty = False
            self._last = next(reversed(read_curves(self.folder).get(cell, [])), {"round": 0})
        else:
            former = None if run is None or run.former is None else self._find(run.former)
            self._begin(run)
        self._start(max(0, round_ - 1), former)
        # A branch begins with a copy of the earlier rounds, so that the abandoned ones stay on record.
        for record in read_curves(self.folder).get(former, []) if former else []:
            if record["round"] < round_:
                self._write(record)

    def _start(self, after_round: int, former: str | None = None) -> None:
        self.close()
        self._presence = Presence(self.folder, self._cell or "")
        self._append(EVENTS_FILE, {"event": "start", "round": after_round, "planned": self._planned, "former": former})

    def _find(self, identity: str) -> str | None:
        """Return the record with this identity. For an empty one, that is the latest without any that has this name."""
        lines = [line for line in read_cells(self.folder) if line.deployment is not None and line.identity == identity]
        if not identity:
            lines = [line for line in lines if re.fullmatch(f"{re.escape(self._name)}( [0-9]+)?", line.cell)]
        return lines[-1].cell if lines else None

    def _begin(self, run: RunId | None) -> None:
        """Add a new run to the folder's index, and record the following rounds under it."""
        runs = sum(line.deployment is not None for line in read_cells(self.folder))
        name = f"{self._name} {runs + 1}" if runs else self._name
        line = {"format": FORMAT, "cell": name, "scenario": {}, "problem": self._facts, "deployment": name}
        if run is not None:
            line["identity"] = run.identity
        with Lines(self.folder / CELLS_FILE) as index:
            index(line)
        self._cell = name
        self._is_empty = True
        self._last = {"round": 0}

    def _write(self, record: RoundRecord) -> None:
        self._is_empty = False
        self._last = record
        self._append(ROUNDS_FILE, record)

    def _append(self, file: str, line: RoundRecord) -> None:
        with Lines(self.folder / file) as lines:
            lines({"cell": self._cell, **line})


class Every(Observer):
    """Forward each event to several observers, in order; a failure in one does not affect the others.

    Examples
    --------
    >>> from flwr_robustcomp import L1Sign, NormThreshold
    >>> from flwr_robustcomp.observers import Every, JsonLog, Recorder
    >>> observers = Every(Recorder("records"), JsonLog())
    >>> strategy = NormThreshold(compressor=L1Sign(), on_round=observers)
    """

    def __init__(self, *observers: Observer) -> None:
        for observer in observers:
            require(isinstance(observer, Observer), "observers", observer, "observers")
        self.observers = observers

    def __call__(self, report: RoundReport) -> None:
        """Forward a training round's report to each observer."""
        for observer in self.observers:
            with harmless(observer):
                observer(report)

    def evaluated(self, server_round: int, metrics: Metrics, seconds: float | None) -> None:
        """Forward an evaluation to each observer."""
        for observer in self.observers:
            with harmless(observer):
                observer.evaluated(server_round, metrics, seconds)

    def run_started(self, after_round: int, planned_rounds: int | None, run: RunId | None) -> None:
        """Forward a run's start to each observer."""
        for observer in self.observers:
            with harmless(observer):
                observer.run_started(after_round, planned_rounds, run)

    def run_ended(self, *, finished: bool) -> None:
        """Forward a run's end to each observer."""
        for observer in self.observers:
            with harmless(observer):
                observer.run_ended(finished=finished)

    def record_folders(self) -> list[Path]:
        """Return the folders of all observers."""
        return [folder for observer in self.observers for folder in observer.record_folders()]

    def close(self) -> None:
        """Close each observer."""
        for observer in self.observers:
            with harmless(observer):
                observer.close()
