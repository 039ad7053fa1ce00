"""Byzantine defence for a reply's contents other than the model: extra arrays, and numbers that may serve as weights.

With t Byzantine nodes, any t + 1 include an honest one. So entries that at most t nodes send are removed, and the others are
clipped to a multiple of the (t + 1)-th most extreme value.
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
from flwr_robustcomp.compressors.ops.norms import vector_norm
from flwr_robustcomp.errors import WireError, printable
from flwr_robustcomp.strategies.replies.checks import are_finite

__all__ = ["FACTOR", "Outlier", "clip_further_arrays", "outliers", "rare_texts"]

FACTOR = 5.0
"""A reply's metric or non-model array is clipped if it lies beyond the majority's range by more than this factor."""


def clip_further_arrays(contents: Sequence[RecordDict], trim: int) -> tuple[set[str], dict[int, str]]:
    """Clip, in place, the arrays that replies carry besides the model, assuming up to ``trim`` Byzantine senders.

    An array found in at most ``trim`` replies is removed. The others are put in the order that most replies use.

    An array's root mean square is clipped to 5 times the (``trim`` + 1)-th largest. Unlike a norm, that also bounds a smaller
    array after broadcasting. An array that is unreadable in more than ``trim`` replies is taken as non-numeric, and kept. If at
    most ``trim`` replies have negative entries in an array, it may hold weights, so those entries are set to zero.

    Returns the names of the changed records, and an error message by reply index for unreadable or non-finite arrays.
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
        is_complex = 2 * sum(_is_complex(record[name]) for record in records.values()) > len(records)
        measured = {index: _measure(record[name], may_be_complex=is_complex) for index, record in records.items()}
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
            clipped = array.to(torch.promote_types(array.dtype, torch.float64))
            if rms[index] > limit:
                clipped = clipped * (limit / rms[index])
            if index in signed:
                clipped = clipped.clamp(min=0)
            records[index][name] = wire.to_array(clipped.to(array.dtype))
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

    ``label`` is set if the entry may be an id or a flag: an integer between 0 and the number of nodes.
    """

    index: int
    key: str
    name: str
    value: Any
    label: bool = False


def outliers(contents: Sequence[RecordDict], trim: int, nodes: int, weights: Mapping[str, float]) -> list[Outlier]:
    """Find the outlying numbers in the replies' metric and config records, and return them with replacement values.

    The allowed range runs from the (``trim`` + 1)-th smallest to the (``trim`` + 1)-th largest value, widened by a factor of 5,
    or by the factor that ``weights`` gives for that metric. A list is judged by its extremes. Non-finite and non-numeric values
    are replaced by the median. Integers from 0 to ``nodes`` are marked as possible ids.
    """
    entries: defaultdict[str, list[tuple[int, str, Any]]] = defaultdict(list)
    for index, content in enumerate(contents):
        for key, record in content.items():
            for name, value in () if isinstance(record, ArrayRecord) else record.items():
                entries[name].append((index, key, value))
    detected = []
    for name, sent in entries.items():
        numeric = [(index, key, value) for index, key, value in sent if _numbers(value)]
        finite = {index: value for index, _, value in numeric if are_finite(_numbers(value))}
        if len({index for index, _, _ in numeric}) <= trim:
            detected += [Outlier(index, key, name, None) for index, key, _ in numeric]
        if len(finite) <= trim:
            continue
        factor, lists = weights.get(name, FACTOR), [_numbers(value) for value in finite.values()]
        low, high = sorted(map(min, lists))[trim], sorted(map(max, lists))[-1 - trim]
        low, high = min(low / factor, low * factor), max(high / factor, high * factor)
        integers = 2 * sum(isinstance(numbers[0], int) for numbers in lists) > len(lists) and name not in weights
        median = sorted(finite.values(), key=lambda value: max(_numbers(value)))[(len(finite) - 1) // 2]
        for index, key, value in sent:
            if not (numbers := _numbers(value)) or not are_finite(numbers):
                detected.append(Outlier(index, key, name, median))
            elif min(numbers) < low or max(numbers) > high:
                clipped = [min(max(float(number), low), high) for number in numbers]
                limited = [math.ceil(number) for number in clipped] if integers else clipped
                label = integers and all(isinstance(number, int) and 0 <= number <= max(high, nodes) for number in numbers)
                detected.append(Outlier(index, key, name, limited if isinstance(value, list) else limited[0], label))
    return detected


def rare_texts(contents: Sequence[RecordDict], trim: int) -> dict[int, str]:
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
