"""The worst attack on each defence, for the terminal and the report."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TypeVar

_Defence = TypeVar("_Defence")
_Attack = TypeVar("_Attack")


def worst_of(finals: Mapping[tuple[_Defence, _Attack], float], *, higher_is_better: bool) -> dict[_Defence, _Attack]:
    """Return the attack under which each defence ends worst, the best defence first.

    A result that is not finite is the worst. Of equal results, the earlier one comes first.
    """
    sign = -1 if higher_is_better else 1
    harm = {key: sign * final if math.isfinite(final) else math.inf for key, final in finals.items()}
    worst: dict[_Defence, _Attack] = {}
    for defence, attack in harm:
        if defence not in worst or harm[defence, attack] > harm[defence, worst[defence]]:
            worst[defence] = attack
    return dict(sorted(worst.items(), key=harm.__getitem__))
