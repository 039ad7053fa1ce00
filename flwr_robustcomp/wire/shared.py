"""Arrays that are deduplicated on unpickling, to save memory in Flower's simulation, which pickles every node's state."""

from __future__ import annotations

import hashlib
from typing import Any
from weakref import WeakValueDictionary

from flwr.app import Array, ArrayRecord

from flwr_robustcomp.wire.flower.containers import record_of
from flwr_robustcomp.wire.plain import array_of, fields_of


class SharedArray(Array):
    """A read-only Array that is deduplicated on unpickling: equal arrays become one object per process.

    Notes
    -----
    Under `flwr run`, Flower's simulation keeps the `Context` of all m nodes in one process, and exchanges them with Ray's
    workers as pickles. Without this class, that process would hold m copies of the same model. `copy.copy` gives a plain
    Array, so user code gets a private object.

    Examples
    --------
    >>> import copy, pickle, torch
    >>> from flwr_robustcomp import to_arrays
    >>> from flwr_robustcomp.wire.shared import shared_record
    >>> kept = shared_record(to_arrays({"w": torch.ones(3)}))
    >>> one, other = pickle.loads(pickle.dumps(kept)), pickle.loads(pickle.dumps(kept))
    >>> one["w"] is other["w"], type(copy.copy(one["w"])).__name__
    (True, 'Array')
    """

    def __reduce__(self) -> Any:
        """Unpickle through `_the_one`, which deduplicates equal arrays."""
        return _the_one, fields_of(self)

    def __copy__(self) -> Array:
        """Return a plain Array with the same bytes."""
        return array_of(*fields_of(self))


_KNOWN: WeakValueDictionary[bytes, SharedArray] = WeakValueDictionary()


def _the_one(dtype: str, shape: tuple[int, ...], stype: str, data: bytes) -> SharedArray:
    """Return this process's single `SharedArray` with this content, creating it if needed."""
    digest = hashlib.blake2b(f"{dtype}\0{shape}\0{stype}\0".encode(), digest_size=32)
    digest.update(data)
    return _KNOWN.setdefault(digest.digest(), SharedArray(dtype, shape, stype, data))


def shared_record(arrays: ArrayRecord) -> ArrayRecord:
    """Wrap a record's Arrays so that equal ones share memory after unpickling, as in a simulation; wrapping hashes nothing."""
    return record_of((name, array_of(*fields_of(array), SharedArray)) for name, array in arrays.items())
