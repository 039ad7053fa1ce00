"""`GoodModel`, the last model that was good before an alarm."""

from __future__ import annotations

from typing import Any, NamedTuple

from flwr.app import Array, ArrayRecord
from flwr.serverapp.strategy import Result

from flwr_robustcomp.wire.flower import LOG

__all__ = ["GoodModel"]


class _Model(NamedTuple):
    round_: int
    arrays: dict[str, Array]


class GoodModel:
    """Holds the latest model that is known to be good, and gives it to the result of a run that has had an alarm.

    It copies no bytes, and in a sound run the model is the one that the round starts from anyway.
    """

    def __init__(self) -> None:
        self._good: _Model | None = None
        self._candidate: _Model | None = None  # until the nodes' evaluations have caught up with it
        self._alarm_round: int | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        """Leave the models out of a pickle."""
        return GoodModel, ()

    def note_alarm(self, server_round: int) -> None:
        """Note that a round's model is in doubt."""
        self._alarm_round = server_round
        self._candidate = None

    @property
    def _is_in_doubt(self) -> bool:
        return self._alarm_round is not None and (self._good is None or self._good.round_ < self._alarm_round)

    def offer(self, round_: int, model: ArrayRecord, good_round: int, *, evaluated: bool, lags: bool = False) -> None:
        """Keep a round's model if it is not after the last ``good_round``. After an alarm, only ``evaluated`` rounds count.

        If the good round ``lags``, as under samples of nodes, one model waits for it.
        """
        if self._is_in_doubt and not evaluated:
            return
        if round_ <= good_round:
            self._candidate = _Model(round_, dict(model.items()))
        if self._candidate is not None and self._candidate.round_ <= good_round:
            self._good = self._candidate
            self._candidate = None
        if lags and self._candidate is None and round_ > good_round:
            self._candidate = _Model(round_, dict(model.items()))

    def conclude(self, result: object) -> None:
        """After an alarm, add ``good_arrays`` and ``good_round`` to a `Result`. Its ``arrays`` stay as they are."""
        if self._alarm_round is None or self._good is None or not isinstance(result, Result) or hasattr(result, "good_round"):
            return
        vars(result).update(good_arrays=ArrayRecord(self._good.arrays), good_round=self._good.round_)
        if self._is_in_doubt:
            LOG.info("The model of round %d, from before the alarm, is in the result as good_arrays", self._good.round_)
