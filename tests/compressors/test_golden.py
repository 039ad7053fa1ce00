"""Golden bytes: every codec of the wire format, for readers in any language. A change here needs a new version there."""

from __future__ import annotations

import hashlib

import pytest
import torch
from flwr.app import Array

from flwr_robustcomp import wire
from flwr_robustcomp.compressors import (
    COMPRESSORS,
    QSGD,
    Compressor,
    LowRank,
    SparseTernary,
    TernGrad,
    TopK,
)
from flwr_robustcomp.theory.catalogue import label
from tests.compressors.golden_bytes import GOLDEN, X
from tests.compressors.samples import rng
from tests.support.parts.compressors import TYPICAL

LONG = torch.cat([X, torch.zeros(87), X])
"""d = 105: long enough for the entropy coder to win."""


CODED: dict[str, tuple[Compressor, str]] = {
    "qsgd-4": (
        QSGD(levels=4, contraction=True, bucket=None),
        "13000000" + "baf6f5aa6e782b40" + "01" + "fdff" + "04" + "2770024e60f1" + "dc010300" + "830ac0cb5b00",
    ),
    "tern-grad-clipped": (
        TernGrad(contraction=True, clip=2.5, bucket=None),
        "03" + "0000000000000440" + "000000e0a411e33f" + "01" + "ffff" + "02" + "9cf0ee" + "9d400100" + "37a8a2f810aa",
    ),
    "sparse-ternary-18": (
        SparseTernary(k=18),
        "12000000" + "01" + "000000801cc70040" + "0c000000" + "03000000" + "016999" + "01" + "bcbc000000573b002000",
    ),
    "top-4": (TopK(k=4), "04000000" + "01" + "01" + "8301060e" + "00008040000000c1" + "00008040000000c1"),
}

VERSIONS = {
    **dict.fromkeys(COMPRESSORS, 1),
    **{"low-rank": 2, "non-zeros": 2, "qsgd": 3, "random-k": 2, "sparse-ternary": 2, "tern-grad": 2, "top-k": 3},
}

DIGESTS = {
    "levels": (QSGD(levels=16), "db380fab"),
    "symbols": (TernGrad(), "ea4045c0"),
    "entries": (TernGrad(bucket=None), "27b3fbf3"),
    "wide": (QSGD(levels=4000, bucket=64), "acc35556"),
}
"""Of what becomes of 40,000 entries: three segments, or another form."""


def test_every_codec_has_golden_bytes() -> None:
    golden = {compressor.name for compressor, _, _ in GOLDEN.values()} | {"low-rank"}  # read from `FACTORS`
    new = [compressor for name, compressor in TYPICAL.items() if name not in golden]
    lines = [f'"{q.name}": ({label(q)}, torch.float32, "{wire.pack(q.compress(X, rng(0)), q).data.hex()}"),' for q in new]
    assert not lines, f"add to GOLDEN in golden_bytes.py, once the form is final: {lines}"
    assert {name: cls.version for name, cls in COMPRESSORS.items()} == VERSIONS


@pytest.mark.parametrize("name", CODED)
def test_golden_bytes_of_the_coded_forms(name: str) -> None:
    compressor, golden = CODED[name]
    assert wire.pack(compressor.compress(LONG, rng(0)), compressor).data.hex() == golden


@pytest.mark.parametrize("name", DIGESTS)
def test_golden_digests_of_long_vectors(name: str) -> None:
    compressor, digest = DIGESTS[name]
    # Whole numbers: no arithmetic of a processor's own is in them.
    x = torch.from_numpy(rng(0).integers(-1000, 1001, 40_000).astype("float32"))
    x[0] = 40_000.0 if name == "entries" else 1000.0
    body = compressor.compress(x, rng(1)).body
    assert hashlib.blake2b(body, digest_size=4).hexdigest() == digest


@pytest.mark.parametrize("name", GOLDEN)
def test_golden_bytes(name: str) -> None:
    compressor, dtype, golden = GOLDEN[name]
    array = wire.pack(compressor.compress(X.to(dtype), rng(0)), compressor)
    assert array.data.hex() == golden
    assert array.stype == f"robustcomp/{compressor.codec}/{VERSIONS[compressor.name]}"


FACTORS = "0200" + "01" + "01" + "0000803f" + "00000000" * 2 + "0000803f" + "00000000" * 2 + "00004040000000bf0000803e00008040"
"""LowRank(2, method="atomo") of a (3, 2) matrix: P has the columns (1, 0, 0), (0, 1, 0), and Q the rows (3, -1/2), (1/4, 4)."""


def test_factors_are_read_from_golden_bytes() -> None:
    # Written ones have signs and last bits of the processor's.
    compressor, data = LowRank(2, method="atomo"), bytes.fromhex(FACTORS)
    array = Array("float32", (3, 2), "robustcomp/low-rank/2", data)
    payload = wire.read_packed(array, compressor, (3, 2), torch.float32)
    assert compressor.decompress(payload).tolist() == [[3.0, 0.25], [-0.5, 4.0], [0.0, 0.0]]
    written = wire.pack(compressor.compress(compressor.decompress(payload), rng(0)), compressor)
    assert (written.stype, len(written.data), written.data[:4]) == (array.stype, len(data), data[:4])
