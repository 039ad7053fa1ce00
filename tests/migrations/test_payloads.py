"""Payloads of ``masked-drive`` that release 1.0.0 wrote, with the digests of what it decoded with and without the mask."""

import hashlib

import pytest
import torch
from flwr.app import Array

from flwr_robustcomp import WireError, wire
from flwr_robustcomp.migrations.payloads import MASKED_DRIVE, unmasked_drive, upgraded_masked_drive

SHAPES = ((64, 64), (3, 5), (9,))
SIGNS_AND_ENTRIES = "96b0bbdcb0419e944a31bac5697e9583a399666d5d62818bba9c484c78817a6b6d46bdb6798c"
LEAST_ERROR = bytes.fromhex("00000000000000000300000001090000000100040000000000000a0000403f3046e23f41" + SIGNS_AND_ENTRIES)
UNBIASED = bytes.fromhex("00000000000000000300000003090000000100040000000000000aa33f114041" + SIGNS_AND_ENTRIES)


def digest(array):
    compressor, payload = wire.unpack_trusted(array)
    return hashlib.sha256(compressor.decode(payload).view(torch.uint8).numpy().tobytes()).hexdigest()[:16]


@pytest.mark.parametrize(
    ("dtype", "data", "masked", "unmasked"),
    [
        ("float32", LEAST_ERROR, "0c6579ee10582e39", "df37afc64872a499"),
        ("bfloat16", UNBIASED, "9f7dc8c80823cfdc", "dc22df2d21055947"),
    ],
    ids=["least error", "unbiased"],
)
def test_it_decodes_to_the_same_bits(dtype, data, masked, unmasked):
    array = Array(dtype, (4120,), MASKED_DRIVE, data)
    assert digest(upgraded_masked_drive(array, SHAPES)) == masked
    assert digest(unmasked_drive(array, SHAPES)) == unmasked


def test_one_that_is_cut_short_is_refused():
    for size in range(len(LEAST_ERROR)):
        with pytest.raises(WireError):
            upgraded_masked_drive(Array("float32", (4120,), MASKED_DRIVE, LEAST_ERROR[:size]), SHAPES)
