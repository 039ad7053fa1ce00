"""How a training reply marks its uncompressed ("exact") arrays and tied weights; the update vector keeps its layout.

The ConfigRecord `RECORD` has up to two strings of comma-separated indices into the model's list of compressed arrays:

``exact``
    Arrays whose new values are sent dense, in extra Arrays named by `array_name`. Their part of the compressed update is zero.
``tied``
    Consecutive pairs of indices: a tied array, then the earlier array that it equals both in the model and in the reply.

Both fields, and the record itself, are optional.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from flwr_robustcomp.compressors.packing.layout import Layout
from flwr_robustcomp.errors import WireError

__all__ = ["RECORD", "array_name", "read", "write"]

RECORD = "robustcomp.buffers"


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
    indices = {slot.name: str(index) for index, slot in enumerate(layout.compressed)}
    fields: dict[str, Iterable[str]] = {"exact": exact, "tied": [name for pair in tied.items() for name in pair]}
    content[RECORD] = ConfigRecord({key: ",".join(indices[name] for name in names) for key, names in fields.items() if names})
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
