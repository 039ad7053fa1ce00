"""Records that are built without Flower's checks are the ones that Flower's constructors would build."""

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict

from flwr_robustcomp.wire.flower.containers import config_in, config_of, content_of, private_copy, record_of, records_in
from flwr_robustcomp.wire.plain import array_of

ARRAY = Array(np.arange(3.0))
CONFIG = {"rate": 0.5, "layers": [1, 2]}


def built() -> RecordDict:
    array = array_of(ARRAY.dtype, ARRAY.shape, ARRAY.stype, ARRAY.data)
    return content_of({"arrays": record_of([("w", array)]), "config": config_of({**CONFIG, "layers": [1, 2]})})


def test_they_are_equal_and_travel_as_the_same_bytes() -> None:
    wanted = RecordDict({"arrays": ArrayRecord({"w": ARRAY}), "config": ConfigRecord(CONFIG)})
    content = built()
    assert content == wanted
    assert content.object_id == wanted.object_id
    assert records_in(content, ArrayRecord) == dict(wanted.array_records)
    assert (config_in(content, "config"), config_in(content, "arrays"), config_in(content, "other")) == (CONFIG, {}, {})


def test_they_share_no_entries() -> None:
    record_of([])["w"] = ARRAY
    config_of({})["rate"] = 1
    content_of({})["config"] = ConfigRecord()
    assert not (record_of([]) or config_of({}) or content_of({}))


def test_a_private_copy_may_be_changed_after_the_original_was_sent() -> None:
    content = built()
    sent = content.object_id
    other = private_copy(content)
    other["arrays"]["w"].data = Array(np.ones(3)).data
    other["config"]["layers"].append(3)
    assert content == built()
    assert content.object_id == sent
    assert other["arrays"].object_id != content["arrays"].object_id
