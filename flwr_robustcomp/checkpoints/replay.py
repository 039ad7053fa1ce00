"""`Replay`, which gives a resumed loop the models of the rounds that it passes through without training."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import cast

from flwr.app import Array, ArrayRecord

from flwr_robustcomp.checkpoints.kept import KeptRounds, earlier_snapshot
from flwr_robustcomp.checkpoints.resumption import Resumption
from flwr_robustcomp.checkpoints.snapshot import Snapshot, model_in
from flwr_robustcomp.errors import ConfigurationError

__all__ = ["AGGREGATE", "EARLIER_MODELS", "Replay"]

AGGREGATE = "aggregate"
"""The record beside a checkpoint's model with the round's aggregate or the initial model, if the app's loop changed that."""

EARLIER_MODELS = "earlier_models"
"""In ``accept``, it lets the checkpoint's model stand for those of all earlier rounds."""


class Replay:
    """The models up to a checkpoint. Most loops only pass the earlier ones on, so these are loaded when they are read.

    With ``latest_only``, each is the checkpoint's.
    """

    def __init__(self, resumption: Resumption, *, latest_only: bool) -> None:
        self.snapshot = resumption.snapshot
        self.model = resumption.model
        self._kept = KeptRounds(resumption.path.parent)
        self._latest_only = latest_only

    def initial(self) -> ArrayRecord:
        """Return the model that the run began with. If its file is gone, reading it raises `ConfigurationError`."""
        return ArrayRecord(dict(self.model)) if self._latest_only else self.aggregate(0)

    def aggregate(self, round_: int) -> ArrayRecord:
        """Return what ``aggregate_train`` has returned in a round. Reading an earlier one may raise `ConfigurationError`."""
        if self._latest_only:
            return self.model
        if round_ == self.snapshot.round_:
            return _aggregate_in(self.snapshot, self.model)
        load = functools.cache(functools.partial(self._load, round_))
        record = ArrayRecord()  # whose constructor would read the arrays
        record.update({name: _LazyArray(name, array, load) for name, array in self.model.items()})
        return record

    def _load(self, round_: int) -> ArrayRecord:
        # All or none: a loop that stopped halfway could leave an early model in the file of its best one.
        needed = range(1, self.snapshot.round_) if round_ else [0]
        if not set(self._kept.rounds()).issuperset(needed):
            raise ConfigurationError(
                f"The run cannot resume, because your start() reads the model of round {round_}, and not all rounds are kept: "
                f"read the models in evaluate_fn, or pass accept=[{EARLIER_MODELS!r}] to Checkpointed to give it the latest one"
            )
        snapshot = earlier_snapshot(self._kept, round_, self.snapshot, "round")
        return _aggregate_in(snapshot, model_in(snapshot))


def _aggregate_in(snapshot: Snapshot, model: ArrayRecord) -> ArrayRecord:
    return snapshot.records["model"].array_records.get(AGGREGATE, model)


class _LazyArray(Array):
    """An Array that gets its bytes from the record that ``load`` returns."""

    def __init__(self, name: str, like: Array, load: Callable[[], ArrayRecord]) -> None:
        vars(self).update(dtype=like.dtype, shape=like.shape, stype=like.stype, _name=name, _load=load)

    def __getattr__(self, name: str) -> bytes:
        if name != "data":
            raise AttributeError(name)
        return cast("bytes", self._load()[self._name].data)  # type: ignore[operator]
