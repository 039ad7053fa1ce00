"""A deterministic order for a round's updates, based on hashes of their payloads.

Flower draws node ids at random. Sums in the order of the ids would round differently in each deployment, and training
magnifies that.
"""

from __future__ import annotations

import functools
import hashlib
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, TypeVar, cast

from flwr_robustcomp.strategies.core.round import Outcome, Round
from flwr_robustcomp.strategies.replies.checks import Update

__all__ = ["by_content", "in_content_order"]

Aggregate = TypeVar("Aggregate", bound=Callable[..., Outcome])

_SAMPLE = 256
"""About how many bytes of a payload are hashed to sort the updates. All bytes are hashed only if two such hashes collide."""


def by_content(updates: Sequence[Update], *, private: bool = False) -> list[Update]:
    """Sort the updates by payload hash, so that their order does not depend on node ids.

    The hash is salted with all updates, so a client cannot craft its reply to win a filter's tie-breaks. With ``private``
    (differential privacy) there is no salt, because one client would otherwise influence the tie-breaks among all others.
    """
    if private:
        return sorted(updates, key=functools.partial(_digest, sampled=False))
    digests = [_digest(update, sampled=True) for update in updates]
    counts = Counter(digests)
    digests = [_digest(update, sampled=False) if counts[key] > 1 else key for key, update in zip(digests, updates, strict=True)]
    salt = hashlib.sha256(b"".join(sorted(digests))).digest()
    return [updates[i] for i in sorted(range(len(updates)), key=lambda i: hashlib.sha256(salt + digests[i]).digest())]


def _digest(update: Update, *, sampled: bool) -> bytes:
    digest = hashlib.sha256(repr(update.reported_norm).encode())
    for payload in update.payloads:
        digest.update(repr(payload.scalars).encode())
        digest.update(bytes(payload.body[:: len(payload.body) // _SAMPLE | 1]) if sampled else payload.body)
    return digest.digest()


def in_content_order(aggregate: Aggregate) -> Aggregate:
    """Decorate ``aggregate`` to receive the updates sorted by payload hash. Its outcome is put back in node id order."""

    @functools.wraps(aggregate)
    def reordered(self: object, round_: Round, *args: Any, **options: Any) -> Outcome:
        ordered = replace(round_, updates=by_content(round_.updates, private=round_.private))
        outcome = aggregate(self, ordered, *args, **options)
        weights = dict(zip(ordered.nodes, outcome.weights, strict=True))
        return replace(
            outcome,
            weights=[weights[node] for node in round_.nodes],
            norms=dict(sorted(outcome.norms.items())),
            survived=dict(sorted(outcome.survived.items())),
            filtered=dict(sorted(outcome.filtered.items())),
        )

    return cast("Aggregate", reordered)
