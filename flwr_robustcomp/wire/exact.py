"""The record in which a training reply marks what bypasses compression; the update vector keeps its layout.

The ConfigRecord `RECORD` has up to six comma-separated strings. Their indices refer to the model's compressed arrays.

``exact``
    Arrays whose new values are sent dense, in extra Arrays named by `array_name`. Their part of the compressed update is zero.
``tied``
    Consecutive pairs of indices: a tied array, then the earlier array that it equals both in the model and in the reply.
``padded``
    Zero padding (`packing.padding`), in which the update is zero. Each item is ``array.axis.mask``: an index, an axis, and
    one bit for each position along that axis, in hexadecimal with the first bit highest.
``untouched``, ``decaying``
    The slices that training has not changed, and those that only decay (`packing.padding`), in the same form.
``zeros``
    The masks of pruned arrays (`wire.zeros`).

All fields, and the record itself, are optional. Arrays that the app has put among the model's travel in `FURTHER_RECORD`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.compressors.packing.padding import IdleSlices, Padding
from flwr_robustcomp.errors import WireError

RECORD = "robustcomp.buffers"

PADDING_FORMAT = "robustcomp/padding/1"
"""A server that reads padding lists this among its stypes (`offer.READS`)."""

FURTHER_RECORD = "robustcomp.further"
"""The ArrayRecord with the arrays of the model's record that are not the model's. The server puts them back."""

FURTHER_FORMAT = "robustcomp/further/1"
"""A server that reads `FURTHER_RECORD` lists this among its stypes."""

INTEGERS_FORMAT = "robustcomp/integers/1"
"""A server that lists this among its stypes takes a small model of integers as the app has returned it."""

_PADDED = "padded"
_PADDING_ITEM = re.compile(r"([0-9]{1,9})\.([0-9]{1,2})\.([0-9a-f]+)")

_LONGEST_PADDING = 2**18
"""The most characters in all masks of slices together, which must leave room for a reply's metrics."""


def array_name(position: int) -> str:
    """Return the Array name for one of the arrays that a reply sends uncompressed; ``position`` is its index among them."""
    return f"robustcomp.exact.{position}"


def write(
    content: RecordDict, arrays: ArrayRecord, layout: Layout, exact: Mapping[str, Array], tied: Mapping[str, str]
) -> None:
    """Add the ``exact`` arrays, which bypass compression, to a reply's ``arrays``, and list them in its ``content``.

    ``tied`` is listed too: it maps each tied weight's name to that of the earlier array which it equals.
    """
    if not exact and not tied:
        return
    fields: dict[str, Iterable[str]] = {"exact": exact, "tied": [name for pair in tied.items() for name in pair]}
    content[RECORD] = ConfigRecord(
        {key: ",".join(str(layout.numbers[name]) for name in names) for key, names in fields.items() if names}
    )
    for position, array in enumerate(exact.values()):
        arrays[array_name(position)] = array


def read(content: RecordDict, layout: Layout) -> tuple[dict[str, str], dict[str, str]]:
    """Parse which arrays a reply sends uncompressed, and which are tied weights; `WireError` if the lists are malformed.

    Returns {name in the model: name of the Array with its new values} and {tied array: the earlier array that it equals}.
    """
    if RECORD not in content:
        return {}, {}
    exact, tied = (_indices(content[RECORD].get(key, ""), key, len(layout.compressed)) for key in ("exact", "tied"))
    pairs = dict(zip(tied[::2], tied[1::2], strict=False))
    if 2 * len(pairs) != len(tied) or any(source >= copy or source in pairs for copy, source in pairs.items()):
        raise WireError(f"{RECORD}.tied must pair each array once with an earlier, untied one, got {tied[:8]}")
    names = [slot.name for slot in layout.compressed]
    return (
        {names[index]: array_name(position) for position, index in enumerate(exact)},
        {names[copy]: names[source] for copy, source in pairs.items()},
    )


def _indices(text: object, key: str, count: int) -> list[int]:
    if not isinstance(text, str):
        raise WireError(f"{RECORD}.{key} must be text, got {type(text).__name__}")
    numbers = text.split(",", 2 * count) if text else []
    if not all(re.fullmatch("[0-9]{1,9}", number) and int(number) < count for number in numbers):
        raise WireError(f"{RECORD}.{key} must list array indices below {count}, got {text[:32]!r}")
    return [int(number) for number in numbers]


def _padding_text(layout: Layout, paddings: Mapping[str, Padding]) -> str:
    return ",".join(
        f"{index}.{axis}.{np.packbits(mask).tobytes().hex()}"
        for index, slot in enumerate(layout.compressed)
        for axis, mask in paddings.get(slot.name, {}).items()
    )


def padding_fits(layout: Layout, paddings: Mapping[str, Padding]) -> bool:
    """Whether a reply has room for these masks."""
    return len(_padding_text(layout, paddings)) <= _LONGEST_PADDING


def write_padding(content: RecordDict, layout: Layout, paddings: Mapping[str, Padding]) -> None:
    """Add the padding of the named arrays, if any, to a reply's content."""
    if paddings:
        content[RECORD] = ConfigRecord({**content.config_records.get(RECORD, {}), _PADDED: _padding_text(layout, paddings)})


def write_untouched(content: RecordDict, layout: Layout, slices: Mapping[str, IdleSlices]) -> None:
    """Add the idle slices of the named arrays to a reply's content, as far as it has room for them beside its padding."""
    if not slices:
        return
    room = _LONGEST_PADDING - len(str(content.config_records.get(RECORD, ConfigRecord()).get(_PADDED, "")))
    for field in IdleSlices._fields:
        text = _padding_text(layout, {name: getattr(idle, field) for name, idle in slices.items()})
        room -= len(text)
        if text and room >= 0:
            content[RECORD] = ConfigRecord({**content.config_records.get(RECORD, {}), field: text})


def read_untouched(content: RecordDict, layout: Layout) -> dict[str, IdleSlices]:
    """Parse a reply's idle slices, by array name; `WireError` if they are malformed."""
    if RECORD not in content:
        return {}
    record = content[RECORD]
    untouched, decaying = (_read_slices(record[key], key, layout) if key in record else {} for key in IdleSlices._fields)
    return {name: IdleSlices(untouched.get(name, {}), decaying.get(name, {})) for name in untouched | decaying}


def read_padding(content: RecordDict, layout: Layout, *, offered: bool) -> dict[str, Padding]:
    """Parse a reply's padding, by array name; `WireError` if it is malformed, or if the server has not ``offered`` it."""
    if RECORD not in content or (text := content[RECORD].get(_PADDED)) is None:
        return {}
    if not offered:
        raise WireError(f"{RECORD}.{_PADDED} must be absent, because the server has not offered {PADDING_FORMAT}")
    return _read_slices(text, _PADDED, layout)


def _read_slices(text: object, field: str, layout: Layout) -> dict[str, Padding]:
    if not isinstance(text, str) or len(text) > _LONGEST_PADDING:
        raise WireError(f"{RECORD}.{field} must be text of at most {_LONGEST_PADDING} characters")
    paddings: dict[str, Padding] = {}
    for item in text.split(","):
        if (match := _PADDING_ITEM.fullmatch(item)) is None or int(match[1]) >= len(layout.compressed):
            raise WireError(f"{RECORD}.{field} must list array.axis.mask for the model's arrays, got {item[:32]!r}")
        slot, axis = layout.compressed[int(match[1])], int(match[2])
        padding = paddings.get(slot.name, {})
        if axis >= len(slot.sides) or axis in padding or len(match[3]) != 2 * -(-slot.sides[axis] // 8):
            raise WireError(f"{RECORD}.{field} must have at most one whole mask per axis of {slot.sides}, got {item[:32]!r}")
        bits = np.unpackbits(np.array([*bytes.fromhex(match[3])], np.uint8), count=slot.sides[axis])
        paddings[slot.name] = {**padding, axis: bits.astype(np.bool_)}
    return paddings
