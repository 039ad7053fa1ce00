"""Byzantine defence for a reply's contents other than the model: extra arrays, and numbers that may serve as weights.

With t Byzantine nodes, any t + 1 include an honest one. So an entry is clipped to a multiple of the (t + 1)-th most extreme
value. A *rare* entry is one that at most t nodes send, such as the prototype of a class that few hold. It is measured against
other entries, if enough nodes send any.
"""

from __future__ import annotations

import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Collection, Container, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch
from flwr.app import Array, ArrayRecord, RecordDict

from flwr_robustcomp import wire
from flwr_robustcomp.errors import WireError, printable
from flwr_robustcomp.ops.norms import vector_norm
from flwr_robustcomp.strategies.replies.checks import RESERVED, are_finite
from flwr_robustcomp.wire.npy import record_of

FACTOR = 5.0
"""A reply's metric or non-model array is clipped if it lies beyond the majority's range by more than this factor."""

_LARGEST = 1e15
"""The limit of an array that there is nothing to compare with. Sums of its squares stay finite in float32."""


class _Magnitude(NamedTuple):
    rms: float  # infinite if the array is unreadable or not finite
    has_negative: bool


_Place = tuple[str, str]  # the names of a record and of an array in it
_Limit = tuple[_Magnitude, float, bool]


def clip_further_arrays(
    contents: Sequence[RecordDict], trim: int, trusted: Container[int] = (), model: Collection[str] | None = None
) -> tuple[set[str], dict[int, str]]:
    """Clip, in place, the arrays that replies carry besides the model, assuming up to ``trim`` Byzantine senders.

    An array's root mean square is clipped to 5 times the (``trim`` + 1)-th largest. For a rare array, each node counts there
    with its largest array in that record. An array that is unreadable in more than ``trim`` replies is taken as non-numeric,
    and kept. If at most ``trim`` replies have negative entries in an array, it may hold weights, so those are set to zero.

    Records that at most ``trim`` replies hold are judged as one, and come last. If no more replies hold any, they have no
    peers, and need only be finite. Such a record is removed if it shares an array's name with a common record or the ``model``.
    That is None if the server cannot check the strategy's result, and then all such records are removed.

    Other records are put in the order that most replies use. The replies at the indices ``trusted`` keep their values.

    Returns the names of the changed records, and an error message by reply index for unreadable or non-finite arrays.
    """
    changed = _remove_lone_records(contents, trim, trusted, model)
    holders = _holders(contents)
    rare = [key for key, records in holders.items() if len(records) <= trim]
    common = [key for key, records in holders.items() if len(records) > trim]
    faulty = {}
    for keys in [rare, *([key] for key in common)]:
        arrays: defaultdict[int, dict[_Place, Array]] = defaultdict(dict)
        for key in keys:
            for index, record in holders[key].items():
                arrays[index] |= {(key, name): array for name, array in record.items()}
        for (index, (key, name)), (magnitude, limit, may_be_negative) in _limits(arrays, trim).items():
            if index in trusted or (magnitude.rms <= limit and (may_be_negative or not magnitude.has_negative)):
                continue
            if math.isinf(magnitude.rms):
                faulty[index] = f"array {name[:64]!r} of {key[:64]!r} must be finite numbers, as most replies' arrays are"
                continue
            changed.add(key)
            record = holders[key][index]
            record[name] = _clipped(record[name], magnitude.rms, limit, may_be_negative=may_be_negative)

    for key in common:  # a strategy may read the arrays by their places
        usual = {name: place for place, name in enumerate(statistics.mode(map(tuple, holders[key].values())))}
        for index, record in holders[key].items():
            contents[index][key] = record_of(sorted(record.items(), key=lambda item: usual.get(item[0], len(usual))))
    for key in rare:
        for index in holders[key]:
            contents[index][key] = contents[index].pop(key)
    return changed, faulty


def _holders(contents: Sequence[RecordDict]) -> dict[str, dict[int, ArrayRecord]]:
    """Return the ArrayRecords by their name and the index of their reply."""
    holders: defaultdict[str, dict[int, ArrayRecord]] = defaultdict(dict)
    for index, content in enumerate(contents):
        for key, record in content.array_records.items():
            holders[key][index] = record
    return holders


def _remove_lone_records(
    contents: Sequence[RecordDict], trim: int, trusted: Container[int], model: Collection[str] | None
) -> set[str]:
    """Remove the records that have no peers to limit them, and could slip into a mean of other arrays; return their names.

    Flower's mean adds up the arrays of all records by name. A new name shows in the result, which the server checks.
    """
    holders = _holders(contents)
    rare = [(key, index) for key, records in holders.items() if len(records) <= trim for index in records]
    if len({index for _, index in rare}) > trim:
        return set()
    taken = {name for records in holders.values() if len(records) > trim for record in records.values() for name in record}
    taken.update(model or ())
    removed = set()
    for key, index in rare:
        if index not in trusted and (model is None or not taken.isdisjoint(holders[key][index])):
            removed.add(key)
            del contents[index][key]
    return removed


def _limits(records: Mapping[int, Mapping[_Place, Array]], trim: int) -> dict[tuple[int, _Place], _Limit]:
    """Return each array's magnitude, its limit, and whether it may be negative, by the index of its reply and its place."""
    holders: defaultdict[_Place, dict[int, Array]] = defaultdict(dict)
    for index, record in records.items():
        for name, array in record.items():
            holders[name][index] = array
    magnitudes = {name: _magnitudes(arrays) for name, arrays in holders.items()}
    largest = {
        index: _Magnitude(
            max((magnitudes[name][index].rms for name in record), default=0.0),
            any(magnitudes[name][index].has_negative for name in record),
        )
        for index, record in records.items()
    }
    limits: dict[tuple[int, _Place], _Limit] = {}
    for name, by_reply in magnitudes.items():
        peers = list((by_reply if len(by_reply) > trim else largest).values())
        limit = FACTOR * sorted(peer.rms for peer in peers)[-1 - trim] if len(peers) > trim else _LARGEST
        signed = sum(peer.has_negative for peer in peers)
        may_be_negative = not signed <= trim < len(peers) - signed
        limits |= {(index, name): (magnitude, limit, may_be_negative) for index, magnitude in by_reply.items()}
    return limits


def _magnitudes(arrays: Mapping[int, Array]) -> dict[int, _Magnitude]:
    """Measure the arrays of one name. Unlike a norm, the root mean square also bounds a smaller array after broadcasting."""
    is_complex = 2 * sum(map(_is_complex, arrays.values())) > len(arrays)
    measured = {index: _measure(array, may_be_complex=is_complex) for index, array in arrays.items()}
    typical = statistics.median_low(size for _, size, _ in measured.values())
    return {
        index: _Magnitude(norm / math.sqrt(max(1, min(size, typical))), has_negative)
        for index, (norm, size, has_negative) in measured.items()
    }


def _clipped(array: Array, rms: float, limit: float, *, may_be_negative: bool) -> Array:
    values = wire.view_dense(array)
    clipped = values.to(torch.promote_types(values.dtype, torch.float64))
    if rms > limit:
        clipped = clipped * (limit / rms)
    if not may_be_negative and not clipped.is_complex():
        clipped = clipped.clamp(min=0)
    return wire.to_array(clipped.to(values.dtype))


def _is_complex(array: Array) -> bool:
    try:
        return wire.view_dense(array).is_complex()
    except WireError:
        return False


def _measure(array: Array, *, may_be_complex: bool) -> tuple[float, int, bool]:
    """Return an array's l2 norm (infinite if unreadable or not finite), its size, and whether it has a negative entry."""
    try:
        values = wire.view_dense(array).reshape(-1)
    except WireError:
        return math.inf, 0, False
    if values.is_complex():
        if not may_be_complex:
            return math.inf, len(values), False
        values = values.to(torch.complex128).abs()
    norm = vector_norm(values.to(torch.float64), 2) if len(values) else 0.0
    return (norm, len(values), bool((values.double() < 0).any())) if math.isfinite(norm) else (math.inf, len(values), False)


@dataclass(frozen=True)
class Outlier:
    """An outlying metric or config entry (reply ``index``, record ``key``, ``name``). ``value`` replaces it; None removes it.

    ``label`` is set if the entry may be an id, a flag or a cluster: an integer between 0 and the number of nodes.
    """

    index: int
    key: str
    name: str
    value: Any
    label: bool = False


def outliers(
    contents: Sequence[RecordDict], trim: int, nodes: int, weights: Mapping[str, float], *, one_model: bool = True
) -> list[Outlier]:
    """Find the outlying numbers in the replies' metric and config records, and return them with replacement values.

    The allowed range runs from the (``trim`` + 1)-th smallest to the (``trim`` + 1)-th largest value, widened by a factor of 5,
    or by the factor that ``weights`` gives for that metric. A list is judged by its extremes. Non-finite and non-numeric values
    are replaced by the median. Integers from 0 to ``nodes`` are marked as labels, and are no outliers if all differ.
    But if the nodes train ``one_model``, a zero is no label where the others agree on an integer above 1. That is a count, as
    of local steps, by which the app may divide.
    """
    entries: defaultdict[str, list[tuple[int, str, Any]]] = defaultdict(list)
    for index, content in enumerate(contents):
        for key, record in content.items():
            for name, value in () if isinstance(record, ArrayRecord) else record.items():
                entries[name].append((index, key, value))
    detected = []
    rare = []
    for name, sent in entries.items():
        numeric = [(index, key, value) for index, key, value in sent if _numbers(value)]
        finite = {index: value for index, _, value in numeric if are_finite(_numbers(value))}
        senders = {index for index, _, _ in numeric}
        if len(finite) <= trim and len(senders - finite.keys()) <= trim:
            rare += [Outlier(index, key, name, value) for index, key, value in numeric]
        if len(finite) <= trim:
            continue
        factor, lists = weights.get(name, FACTOR), [_numbers(value) for value in finite.values()]
        low, high = sorted(map(min, lists))[trim], sorted(map(max, lists))[-1 - trim]
        is_count = low == high > 1
        are_ids = len(set(map(tuple, lists))) == len(lists)
        low, high = min(low / factor, low * factor), max(high / factor, high * factor)
        integers = 2 * sum(isinstance(numbers[0], int) for numbers in lists) > len(lists) and name not in weights
        median = sorted(finite.values(), key=lambda value: max(_numbers(value)))[(len(finite) - 1) // 2]
        for index, key, value in sent:
            if not (numbers := _numbers(value)) or not are_finite(numbers):
                detected.append(Outlier(index, key, name, median))
            elif min(numbers) < low or max(numbers) > high:
                clipped = [min(max(float(number), low), high) for number in numbers]
                limited = [math.ceil(number) for number in clipped] if integers else clipped
                smallest = 1 if is_count and one_model else 0
                label = integers and all(isinstance(n, int) and smallest <= n <= max(high, nodes) for n in numbers)
                if not (label and are_ids):
                    detected.append(Outlier(index, key, name, limited if isinstance(value, list) else limited[0], label))
    return [outlier for outlier in detected + _rare_outliers(rare, trim) if not outlier.name.startswith(RESERVED)]


def _rare_outliers(rare: Sequence[Outlier], trim: int) -> list[Outlier]:
    """Judge the ``rare`` numbers, given with their own values, as if all had one name. Those beyond its range are removed.

    If more than ``trim`` nodes send rare numbers, one of them is honest, so that is how the app works.
    """
    lows: dict[int, float] = {}
    highs: dict[int, float] = {}
    for entry in rare:
        numbers = _numbers(entry.value)
        if are_finite(numbers):
            lows[entry.index] = min(lows.get(entry.index, 0), *numbers)
            highs[entry.index] = max(highs.get(entry.index, 0), *numbers)
    if len(lows) <= trim:
        return [replace(entry, value=None) for entry in rare]
    low = FACTOR * sorted(lows.values())[trim]
    high = FACTOR * sorted(highs.values())[-1 - trim]
    return [replace(entry, value=None) for entry in rare if not all(low <= number <= high for number in _numbers(entry.value))]


def not_finite(contents: Sequence[RecordDict], trim: int) -> list[int]:
    """Return the indices of the replies with NaN, infinity or an unreadable array, unless one of them must be honest."""

    def is_finite(value: object) -> bool:
        if isinstance(value, Array):
            return math.isfinite(_measure(value, may_be_complex=True)[0])
        return are_finite(_numbers(value))

    values = ([value for record in content.values() for value in record.values()] for content in contents)
    indices = [index for index, of_reply in enumerate(values) if not all(map(is_finite, of_reply))]
    return indices if len(indices) <= trim else []


def unusual_values(contents: Sequence[RecordDict], trim: int, nodes: int) -> dict[int, str]:
    """Find the replies with an outlying number or a rare text, among so many ``nodes``; return one such entry by index."""
    numbers = {o.index: f"has an unusual {printable(o.name, 64)!r}" for o in outliers(contents, trim, nodes, {})}
    return numbers | _rare_texts(contents, trim)


def _rare_texts(contents: Sequence[RecordDict], trim: int) -> dict[int, str]:
    """Find replies with a rare non-numeric config value, one sent by at most ``trim`` nodes; return a message by index.

    An entry is ignored if more than ``trim`` replies have such rare values in it, because some of them must be honest.
    """
    entries: defaultdict[tuple[str, str], dict[int, str]] = defaultdict(dict)
    for index, content in enumerate(contents):
        for key, record in content.config_records.items():
            for name, value in record.items():
                entries[key, name] |= {} if _numbers(value) else {index: repr(value)}
    flagged: dict[int, str] = {}
    for (_, name), texts in entries.items():
        counts = Counter(texts.values())
        if len(rare := [index for index, text in texts.items() if counts[text] <= trim]) <= trim:
            flagged |= dict.fromkeys(rare, f"has a rare value of {printable(name, 64)!r}")
    return flagged


def _numbers(value: object) -> list[Any]:
    """Return a record entry as a list of numbers; empty for strings, bytes and booleans."""
    values = value if isinstance(value, list) else [value]
    return values if all(isinstance(number, int | float) and not isinstance(number, bool) for number in values) else []
