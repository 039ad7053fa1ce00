"""A bundle gives back what went in, and whatever else comes is refused before it costs memory."""

import json
import pickle
import struct
import tracemalloc

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, RecordDict
from hypothesis import given, settings
from hypothesis import strategies as st

from flwr_robustcomp.errors import WireError
from flwr_robustcomp.wire import bundle
from flwr_robustcomp.wire.bundle import Bundled, unbundled
from tests.support.effort import effort

RECORD = ArrayRecord([np.arange(6.0).reshape(2, 3), np.zeros(0), np.array(7)])
ARRAYS = st.builds(Array, st.text(), st.lists(st.integers(0, 2**40), max_size=4).map(tuple), st.text(), st.binary(max_size=40))


def holding(data, stype=bundle.STYPE):
    return ArrayRecord({"robustcomp.bundle": Array("uint8", (len(data),), stype, data)})


def indexed(index, body=b""):
    text = json.dumps(index).encode()
    return holding(struct.pack("<I", len(text)) + text + body)


@settings(max_examples=effort(60, 2000), deadline=None, derandomize=True)
@given(st.dictionaries(st.text().filter(lambda name: name != "robustcomp.bundle"), ARRAYS, max_size=6))
def test_names_order_and_bytes_come_back(arrays):
    entries = bundle.entries_of(ArrayRecord(arrays))
    assert bundle.entries_of(bundle.read(bundle.write(entries))) == entries


def test_version_1_stays_readable():
    stored = holding(b'\x2a\x00\x00\x00[["w","f",[2,1],"s",3],["b","i",[],"t",1]]abcd')
    assert bundle.entries_of(bundle.read(stored)) == [("w", "f", (2, 1), "s", b"abc"), ("b", "i", (), "t", b"d")]


@pytest.mark.parametrize(
    "record",
    [
        holding(b""),
        holding(b"\xff\xff\xff\xff[]"),
        holding(b"\x02\x00\x00\x00[]", "robustcomp/bundle/2"),
        ArrayRecord({**indexed([]), "more": RECORD["0"]}),
        indexed({}),
        indexed([], b"left over"),
        indexed([["w", "f", [], "s", 2**40]]),
        indexed([["w", "f", [], "s", -1], ["b", "f", [], "s", 2]], b"x"),
        indexed([["w", "f", [], "s", True]], b"x"),
        indexed([["w", "f", [-1], "s", 0]]),
        indexed([["w", "f", [], "s", 0]] * 2),
        indexed([["robustcomp.bundle", "uint8", [0], bundle.STYPE, 0]]),
        holding(struct.pack("<I", 100_000) + b"[" * 100_000),
    ],
)
def test_a_malformed_bundle_is_refused(record):
    with pytest.raises(WireError, match="bundle"):
        bundle.read(record)


def test_changed_bytes_are_read_or_refused():
    rng, good, refused = np.random.default_rng(0), bundle.write(bundle.entries_of(RECORD))["robustcomp.bundle"].data, 0
    for _ in range(count := effort(3000, 500_000)):
        start, noise = int(rng.integers(160)), bytes(rng.choice([*b'[]",-.e0129\\', 0, 255], rng.integers(4)).tolist())
        data = good[:start] + noise + good[start + int(rng.integers(4)) :]
        try:
            assert sum(len(array.data) for array in bundle.read(holding(data)).values()) < len(data)
        except WireError:
            refused += 1
    assert count / 2 < refused < count


def test_the_limit_on_indices_holds_for_a_whole_reply_and_before_they_are_parsed():
    record = indexed([[str(i), "", [], "", 0] for i in range(20_000)])
    size = bundle.index_size(record)
    with pytest.raises(WireError, match="at most"):
        unbundled(RecordDict({"a": indexed([]), "b": record}), size + 1)
    tracemalloc.start()
    try:
        with pytest.raises(WireError, match="at most"):
            bundle.read(record, size - 1)
        assert tracemalloc.get_traced_memory()[1] < size / 10
    finally:
        tracemalloc.stop()


def test_a_record_is_sent_as_it_is_now():
    record = Bundled(dict(RECORD))
    before = record.object_id
    record["0"] = RECORD["2"]
    assert record.object_id != before and bundle.read(record.sent()) == record
    assert pickle.loads(pickle.dumps(record)).object_id == record.object_id
