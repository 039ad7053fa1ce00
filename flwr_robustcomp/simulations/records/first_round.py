"""A run's first round as evidence: a fingerprint of its models, and the comparison of a repeat with the record."""

from __future__ import annotations

import contextlib
import math
import numbers
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
from flwr.app import ArrayRecord

from flwr_robustcomp import wire
from flwr_robustcomp._internal.metric_names import sign_of
from flwr_robustcomp.component import flatten
from flwr_robustcomp.errors import ConfigurationError, WireError
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.randomness import random_signs

Fingerprint = list[list[float]]
"""The sketches of a run's initial model and of its model after round 1, each followed by the scale of its rounding."""

_BUCKETS = 8
_BLOCK = 1 << 20

_MASKED = 1e30
"""An entry of this size or more is no weight, but stands for infinity, as in an attention mask."""

_TOLERANCE = 1e-4
"""The relative difference allowed in a figure and in the first step. Another order of float32 sums gives about 1e-6."""

_ROUNDING = 2e-7
"""The relative difference allowed in a model besides, and the absolute one in a figure: two units in float32's last place."""

_DECISIONS = ("kept", "trimmed", "threshold", "norms")


@dataclass
class Probe:
    """Takes the `fingerprint` of a run. If the run ``is_repeat`` of a recorded one, its strategy calls no observer."""

    is_repeat: bool = False
    _sketches: Fingerprint = field(default_factory=list)

    def add(self, server_round: int, arrays: ArrayRecord) -> None:
        """Note the model after a round; only rounds 0 and 1 count."""
        if server_round == len(self._sketches) < 2:
            with contextlib.suppress(ConfigurationError, WireError, TypeError):  # an app may have arrays of any kind
                self._sketches.append(_sketch(arrays))

    @property
    def fingerprint(self) -> Fingerprint | None:
        """None unless both models were seen, as when the run has resumed from a checkpoint."""
        return self._sketches if len(self._sketches) == 2 else None


class FirstRound(NamedTuple):
    """The records of a run's rounds 0 and 1, and its fingerprint if it has one."""

    records: Sequence[RoundRecord]
    fingerprint: Fingerprint | None


def difference(recorded: FirstRound, repeated: FirstRound, metric: str) -> str | None:
    """Return the name of something that a repeat does not reproduce; None if it agrees with the record up to rounding.

    The figures that count are the main ``metric``, every known score or loss, and the defence's decisions and norms. Any other
    metric may be a time.
    """
    if len(repeated.records) < len(recorded.records):
        return "result"
    for before, now in zip(recorded.records, repeated.records, strict=False):
        names = [name for name in before if name == metric or name in _DECISIONS or sign_of(name) is not None]
        figures = flatten(now)
        for name, value in flatten({name: before[name] for name in names}).items():
            if not _is_close(value, figures.get(name)):
                return name
    if recorded.fingerprint and not _same_models(recorded.fingerprint, repeated.fingerprint or []):
        return "model"
    return None


def _sketch(arrays: ArrayRecord) -> list[float]:
    """Return a count sketch of a model's floats, and the norm that their rounding errors are relative to.

    The sketch has signed sums, which roughly keep distances. Entries beyond 1 count by their logarithm, so that neither a mask
    nor a large statistic, nor the rounding of these, can drown the step of the weights.
    """
    sums, squares = np.zeros(_BUCKETS), 0.0
    tensors = wire.shared_tensors(arrays)
    for index, name in enumerate(sorted(tensors)):
        if not tensors[name].is_floating_point():
            continue
        entries = tensors[name].reshape(-1)
        for first in range(0, len(entries), _BLOCK):
            block = entries[first : first + _BLOCK].double().cpu().numpy()
            block = np.where(np.abs(block) < _MASKED, block, 0.0)
            signed = np.arcsinh(block) * random_signs(index, 0, len(block), first=first)
            sums += np.bincount(np.arange(len(block)) % _BUCKETS, signed, _BUCKETS)
            squares += float(np.minimum(block**2, 1.0).sum())
    return [*sums.tolist(), math.sqrt(squares)]


def _same_models(recorded: Fingerprint, repeated: Fingerprint) -> bool:
    """Whether the models differ by much less than the first step, which is all that the training data have changed."""
    if list(map(len, recorded)) != [_BUCKETS + 1] * 2 or not repeated:
        return False
    (*initial, _), (*trained, scale) = recorded
    allowed = _TOLERANCE * math.dist(initial, trained) + _ROUNDING * scale
    return all(math.dist(before[:-1], now[:-1]) <= allowed for before, now in zip(recorded, repeated, strict=True))


def _is_close(recorded: Any, repeated: Any) -> bool:
    if isinstance(recorded, list):
        is_alike = isinstance(repeated, Sequence) and len(recorded) == len(repeated)
        return is_alike and all(map(_is_close, recorded, repeated))
    if _is_finite(recorded) and _is_finite(repeated):
        return math.isclose(recorded, repeated, rel_tol=_TOLERANCE, abs_tol=_ROUNDING)
    return not _is_finite(recorded) and not _is_finite(repeated)  # a record has None for NaN and inf


def _is_finite(value: Any) -> bool:
    return isinstance(value, numbers.Real) and math.isfinite(value)
