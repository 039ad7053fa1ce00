"""The defence of what a reply holds beside the model: further arrays, and numbers that a strategy may use as weights.

Of any t + 1 nodes one is honest. So what fewer nodes send is removed, and the rest is held near what t + 1 nodes vouch for.
"""

from __future__ import annotations

import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from flwr.app import Array, ArrayRecord, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.compressors import vector_norm
from flwr_robustcomp.errors import WireError, printable
from flwr_robustcomp.strategies.replies.common import are_finite

__all__ = ["FACTOR", "Outlier", "clip_further_arrays", "outliers", "rare_texts"]

FACTOR = 5.0
"""How far beyond the majority's range a value may lie. It is the factor of the default length screen."""


def clip_further_arrays(contents: Sequence[RecordDict], trim: int) -> tuple[set[str], dict[int, str]]:
    """Remove the arrays that at most ``trim`` replies hold, clip the others and put them in the usual order, in place.

    An array's root mean square is clipped to `FACTOR` times the (t + 1)-th largest. Unlike a norm, that also bounds what a
    smaller array does when it is broadcast. Arrays that more than ``trim`` nodes send unreadable are not numbers, and stay.
    An array that at most ``trim`` nodes send with negative entries may hold weights, and loses those entries.

    Returns
    -------
    (set of str, dict of int to str)
        The names of the changed records; and by the place of a reply, the name of an array that it alone sent unreadable.
    """
    holders: defaultdict[tuple[str, str], list[int]] = defaultdict(list)
    for index, content in enumerate(contents):
        for key, record in content.array_records.items():
            for name in record:
                holders[key, name].append(index)
    changed, faulty = set(), {}
    for (key, name), indices in holders.items():
        records = {index: contents[index].array_records[key] for index in indices}
        if len(records) <= trim:
            changed.add(key)
            for record in records.values():
                del record[name]
            continue
        measured = {index: _measure(record[name]) for index, record in records.items()}
        typical = statistics.median_low(size for _, size, _ in measured.values())
        rms = {index: norm / math.sqrt(max(1, min(size, typical))) for index, (norm, size, _) in measured.items()}
        limit = FACTOR * sorted(rms.values())[-1 - trim]
        signed = [index for index, (_, _, negative) in measured.items() if negative]
        signed = signed if len(signed) <= trim < len(records) - len(signed) else []
        for index in (index for index in records if rms[index] > limit or index in signed):
            if math.isinf(rms[index]):
                faulty[index] = f"array {name[:64]!r} of {key[:64]!r} must be finite numbers, as it is in most replies"
                continue
            changed.add(key)
            array = wire.view_dense(records[index][name])
            clipped = array.double() * (limit / rms[index] if rms[index] > limit else 1.0)
            records[index][name] = wire.to_array((clipped.clamp(min=0) if index in signed else clipped).to(array.dtype))
    for key in {key for key, _ in holders}:
        held = [content for content in contents if key in content.array_records]
        usual = {name: place for place, name in enumerate(statistics.mode(tuple(content[key]) for content in held))}
        for content in held:  # a strategy may read the arrays by their places
            if arrays := sorted(content.array_records[key].items(), key=lambda item: usual.get(item[0], len(usual))):
                (ordered := ArrayRecord()).update(arrays)  # the constructor would raise on an unreadable array
                content[key] = ordered
            else:
                del content[key]
    return changed, faulty


def _measure(array: Array) -> tuple[float, int, bool]:
    """Return the norm, which is infinite for what is not finite numbers; the size; and whether an entry is negative."""
    try:
        values = wire.view_dense(array).reshape(-1)
    except WireError:
        return math.inf, 0, False
    norm = math.inf if values.is_complex() else vector_norm(values.to(torch.float64), 2) if len(values) else 0.0
    return (norm, len(values), bool((values.double() < 0).any())) if math.isfinite(norm) else (math.inf, len(values), False)


@dataclass(frozen=True)
class Outlier:
    """The entry ``name`` in the record ``key`` of the reply at ``index``, and the ``value`` to put there; None removes it.

    It is a ``label`` if it may be an id or a flag: an integer from 0 that is no larger than the number of nodes.
    """

    index: int
    key: str
    name: str
    value: Any
    label: bool = False


def outliers(contents: Sequence[RecordDict], trim: int, nodes: int, weights: Mapping[str, float]) -> list[Outlier]:
    """Return the numbers that lie over `FACTOR` times outside the range from the (t + 1)-th smallest to the (t + 1)-th largest.

    Lists count by their extremes. What is not finite, or no number where the others are, gets the median. ``weights`` names the
    metrics that are known to be weights, with their own factors.
    """
    entries: defaultdict[str, list[tuple[int, str, Any]]] = defaultdict(list)
    for index, content in enumerate(contents):
        for key, record in content.items():
            for name, value in () if isinstance(record, ArrayRecord) else record.items():
                entries[name].append((index, key, value))
    found = []
    for name, sent in entries.items():
        numeric = [(index, key, value) for index, key, value in sent if _numbers(value)]
        finite = {index: value for index, _, value in numeric if are_finite(_numbers(value))}
        if len({index for index, _, _ in numeric}) <= trim:
            found += [Outlier(index, key, name, None) for index, key, _ in numeric]
        if len(finite) <= trim:
            continue
        factor, lists = weights.get(name, FACTOR), [_numbers(value) for value in finite.values()]
        low, high = sorted(map(min, lists))[trim], sorted(map(max, lists))[-1 - trim]
        low, high = min(low / factor, low * factor), max(high / factor, high * factor)
        integers = 2 * sum(isinstance(numbers[0], int) for numbers in lists) > len(lists) and name not in weights
        median = sorted(finite.values(), key=lambda value: max(_numbers(value)))[(len(finite) - 1) // 2]
        for index, key, value in sent:
            if not (numbers := _numbers(value)) or not are_finite(numbers):
                found.append(Outlier(index, key, name, median))
            elif min(numbers) < low or max(numbers) > high:
                clipped = [min(max(float(number), low), high) for number in numbers]
                limited = [math.ceil(number) for number in clipped] if integers else clipped
                label = integers and all(isinstance(number, int) and 0 <= number <= max(high, nodes) for number in numbers)
                found.append(Outlier(index, key, name, limited if isinstance(value, list) else limited[0], label))
    return found


def rare_texts(contents: Sequence[RecordDict], trim: int) -> dict[int, str]:
    """Return, by place, the replies with a text that few send, where all but ``trim`` replies have a common one there."""
    entries: defaultdict[tuple[str, str], dict[int, str]] = defaultdict(dict)
    for index, content in enumerate(contents):
        for key, record in content.config_records.items():
            for name, value in record.items():
                entries[key, name] |= {} if _numbers(value) else {index: repr(value)}
    found: dict[int, str] = {}
    for (_, name), texts in entries.items():
        counts = Counter(texts.values())
        if len(rare := [index for index, text in texts.items() if counts[text] <= trim]) <= trim:
            found |= dict.fromkeys(rare, f"has a rare value of {printable(name, 64)!r}")
    return found


def _numbers(value: object) -> list[Any]:
    """Return the numbers of an entry; none for text, bytes and truth values."""
    values = value if isinstance(value, list) else [value]
    return values if all(isinstance(number, int | float) and not isinstance(number, bool) for number in values) else []
