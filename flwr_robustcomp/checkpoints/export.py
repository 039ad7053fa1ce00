"""The model of a kept round, or the best one, as a file of weights."""

from __future__ import annotations

import math
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from flwr.app import ArrayRecord, RecordDict

from flwr_robustcomp._internal.files import make_private
from flwr_robustcomp._internal.metric_names import main_metrics, numbers_in
from flwr_robustcomp.checkpoints.fields import damaged
from flwr_robustcomp.checkpoints.history import HISTORY_FILE, read_history
from flwr_robustcomp.checkpoints.kept import KeptRounds, earlier_snapshot, read_latest
from flwr_robustcomp.checkpoints.snapshot import CHECKPOINT_FILE, Snapshot, model_in
from flwr_robustcomp.errors import ConfigurationError, WireError, require
from flwr_robustcomp.strategies.progress.tracker import ProgressState
from flwr_robustcomp.strategies.state import from_records
from flwr_robustcomp.wire.npy import write_npz, write_safetensors

_WRITERS: dict[str, Callable[[ArrayRecord, Path], None]] = {".safetensors": write_safetensors, ".npz": write_npz}


class Exported(NamedTuple):
    """A model, its round, and for the best one the reason for that ``choice``, in words."""

    model: ArrayRecord
    round_: int
    choice: str = ""


def export_model(folder: Path, file: Path, *, round_: int | None = None, best: bool = False) -> Exported:
    """Write a model from a checkpoint's folder: that of a kept round, the ``best``, or else the latest. The run may go on."""
    write = _WRITERS.get(file.suffix.lower())
    if write is None:
        raise ConfigurationError(f"file must end in {' or '.join(_WRITERS)}, got {str(file)!r}")
    require(not (best and round_ is not None), "round", round_, "left out with --best")
    is_the_runs = file.parent.resolve() == folder.resolve() and file.name.startswith(("checkpoint.", "round-"))
    require(not is_the_runs, "file", str(file), "named unlike the checkpoints in its folder")
    latest = read_latest(folder) if folder.is_dir() else None
    if latest is None:
        raise ConfigurationError(f"folder must hold the {CHECKPOINT_FILE} of Checkpointed, got {str(folder)!r}")
    exported = _best(folder, latest) if best else _of_round(folder, latest, latest.round_ if round_ is None else round_)
    file.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(suffix=".part", dir=file.parent) as private:  # nobody sees half a file
        draft = Path(private, file.name)
        try:
            write(exported.model, draft)
        except WireError as error:
            raise ConfigurationError(f"file must be writable, and end in .npz for a rare dtype: {error}") from error
        make_private(draft)
        draft.replace(file)
    return exported


def _of_round(folder: Path, latest: Snapshot, round_: int) -> Exported:
    snapshot = latest if round_ == latest.round_ else earlier_snapshot(KeptRounds(folder), round_, latest, "round")
    try:
        return Exported(model_in(snapshot), round_)
    except ValueError as error:
        raise damaged(folder, error) from error


def _best(folder: Path, latest: Snapshot) -> Exported:
    """Return the model that the policy has kept, or else the kept round with the best main metric on the server."""
    best = from_records(ProgressState, latest.records.get("strategy", RecordDict())).best
    if best is not None and best.arrays is not None and best.round_ is not None:
        return Exported(best.arrays, best.round_, f"the best with {best.metric} {best.value:.4g}")
    kept = {*KeptRounds(folder).before(latest.round_), latest.round_}
    entries = [*latest.rounds, *read_history(folder / HISTORY_FILE, latest.history)]
    metrics = {
        entry.round_: numbers_in(entry.metrics.get("evaluate_metrics_serverapp", {}))
        for entry in entries
        if entry.round_ in kept
    }
    for metric, sign in main_metrics({name for numbers in metrics.values() for name in numbers}).items():
        values = {round_: of[metric] for round_, of in metrics.items() if math.isfinite(of.get(metric, math.nan))}
        if values:
            _, round_ = min((-sign * value, round_) for round_, value in values.items())
            choice = f"the best of the kept rounds with {metric} {values[round_]:.4g}"
            return _of_round(folder, latest, round_)._replace(choice=choice)
    raise ConfigurationError(
        "best needs robustcomp.policy.keep_best, or an accuracy or loss from evaluate_fn in a kept round: give a round instead"
    )
