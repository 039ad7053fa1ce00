"""The Arrays of a draft have the values that were put, whatever happens to a room afterwards."""

import torch

from flwr_robustcomp import wire
from flwr_robustcomp.compressors.coding.values import BAND
from flwr_robustcomp.strategies.core.draft import Draft

ONES = torch.ones(2, BAND)


def test_writing_to_a_room_leaves_a_finished_array_alone():
    draft = Draft()
    room = draft.room("w", ONES).fill_(1)
    draft.put("w", room)
    arrays = draft.finish()
    room.fill_(2)
    assert wire.same_bytes(arrays["w"], wire.to_array(ONES))


def test_a_repaired_array_takes_the_place_of_its_room():
    draft = Draft()
    draft.put("w", draft.room("w", ONES).fill_(-1).abs())
    assert wire.same_bytes(draft.finish()["w"], wire.to_array(ONES))
