"""Recognises whole models that were passed to an `Aggregator` as updates.

No test can always tell them from updates that agree and change slowly, so nothing is refused. The aggregator measures such
vectors from its last result instead of from zero, which gives a robust mean of either kind, and `within_both_bounds` keeps the
bound on its length for either kind.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

__all__ = ["WATCHED_ROUNDS", "Sample", "are_near", "look_like_models", "sample_of", "within_both_bounds"]

Sample = npt.NDArray[np.float64]

WATCHED_ROUNDS = 10
"""Only a run's first rounds tell. Later, a long client momentum changes as little from round to round as a model does."""

_SAMPLE = 4096
_LARGE_PRIME = 2_147_483_647  # as a stride it does not line up with the rows of a matrix
_FEWEST_ENTRIES = 32

# Networks after up to 100 local steps of SGD or Adam met all limits within ten rounds. Full-batch gradients, momenta and
# updates of IID nodes missed at least one.
_LARGEST_CHANGE = 0.1
_LARGEST_CONTRAST = 1.8
_LEAST_COSINE = -0.1


def sample_of(vector: Tensor) -> Sample:
    """Return a copy of some entries of a vector of shape (d,), at places that depend only on d."""
    places = np.arange(min(len(vector), _SAMPLE), dtype=np.int64) * _LARGE_PRIME % len(vector)
    return vector.numpy()[places].astype(np.float64)


def are_near(samples: Sequence[Sample], last_result: Sample) -> bool:
    """Whether most vectors are nearer to the last result than to zero, so that limits around it are the tighter ones."""
    with np.errstate(all="ignore"):  # an attacker's values may overflow
        nearer = sum(bool(np.linalg.norm(sample - last_result) < np.linalg.norm(sample)) for sample in samples)
    return 2 * nearer > len(samples)


def look_like_models(samples: Sequence[Sample], last_result: Sample) -> bool:
    """Whether the nodes seem to have trained the last result, given a `sample_of` it and of each of their vectors.

    Gradients of IID nodes can resemble the last result too. So all of these must hold:

    1. A typical entry has changed by a small part of its value.
    2. Large entries have changed hardly more than small ones. A weight's size says little about its gradient, whereas the
       noise of a gradient's entry, and the growth of a momentum's, go with its size.
    3. The vectors have moved, but not towards zero, as gradients do on the way to an optimum.

    Medians over the nodes limit what a minority can do to this test. It does not ask that the changes add up over the rounds,
    because an attacker can hold an undefended model in place.
    """
    used = np.flatnonzero(last_result)
    if len(used) < _FEWEST_ENTRIES or not samples:
        return False
    ascending = used[np.argsort(abs(last_result[used]))]
    before = last_result[ascending]  # (k,)
    with np.errstate(all="ignore"):  # an attacker's values may overflow
        changes = np.stack(samples)[:, ascending] - before  # (m, k)
        distances = np.median(abs(changes), axis=0)
        is_near = np.median(distances / abs(before)) < _LARGEST_CHANGE
        of_small, of_large = np.array_split(distances, 2)
        is_even = np.median(of_large) <= _LARGEST_CONTRAST * np.median(of_small)
        drift = np.median(changes, axis=0)
        keeps_length = drift @ before > _LEAST_COSINE * np.linalg.norm(drift) * np.linalg.norm(before)
    return bool(is_near and is_even and keeps_length)


def within_both_bounds(result: Tensor, last_result: Tensor, vectors: Iterable[Tensor], attackers: int, bound: float) -> Tensor:
    """Return a ``result`` that was defended as a change to the last one, so that it is also a bounded mean of updates.

    It is then at most ``bound`` times as long as the longest honest vector. It lies no further from the last result than
    before, or than the furthest honest vector. All tensors have shape (d,), and more than 2 ``attackers`` vectors must come.
    """
    lengths, distances = [], []
    for vector in vectors:
        lengths.append(_length(vector))
        distances.append(_length(vector - last_result))
    radius = max(bound, 1.0) * sorted(lengths)[-1 - attackers]
    if _length(result) <= radius:
        return result
    reach = max(_length(result - last_result), sorted(distances)[-1 - attackers])
    shortened = _shortened(result, radius)
    distance = _length(shortened - last_result)
    if distance <= reach:
        return shortened

    # Some vector is neither among the longest nor among the furthest, so the nearest point within the radius is within reach.
    nearest = _shortened(last_result, radius)
    least = _length(nearest - last_result)
    if least >= reach:
        return nearest
    return torch.lerp(nearest, shortened, (reach - least) / (distance - least))


def _length(vector: Tensor) -> float:
    return float(torch.linalg.vector_norm(vector, dtype=torch.float64))


def _shortened(vector: Tensor, radius: float) -> Tensor:
    length = _length(vector)
    return vector if length <= radius else vector * (radius / length)
