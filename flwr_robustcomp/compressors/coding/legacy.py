"""Decoders for the quantisation levels, sparse indices and signs of earlier wire formats.

These formats are read but never sent. A codec nested in an old payload is in the format of that payload's release. Below, the
number after a codec is its wire version, and a *form* is one of several encodings, named by a leading byte.

- ``qsgd`` 2, ``tern-grad`` 1: with entropy coding, form 1 (`encode_symbols`) is used if shorter than form 0 (fixed width).
  Both codecs also accept the defaults of release 0.1.0: no buckets, scaled to be contractive, and 16 levels where 32 are
  configured. Inside ``top-k``, they accept these defaults in any version.
- ``low-rank+`` and an inner codec, 1: the header has a fifth byte. It is 1 if a matrix's factors follow, and 0 if a vector
  follows, encoded in the oldest version of the inner codec.
- ``sparse-ternary`` 1: signs are a bitmap or, if shorter, ANS-coded with counts (negative, positive).
- ``random-k`` 1: the k smallest ``mix(seed, i + 1)`` hashes select the positions i, with ties to the lower position.

In ``top-k`` 2, ``sparse-ternary`` 1 and ``non-zeros`` 1, a byte before the positions names the shortest of three forms. Ties
go to the first:

- 0: a bitmap or fixed-width integers, as today;
- 1: gaps g with a Rice code: the quotients g >> r in unary, in one string of bits that is padded to a byte, and then the
  remainders of r = round(log2(max(1, ln(2) d / k))) bits;
- 2: the bitmap, ANS-coded with counts (d - k, k), only if d / 128 < k < d. It visits all d coordinates.
"""

from __future__ import annotations

import math
import struct

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.compressors.coding.bits import (
    check_padding,
    pack_bits,
    pack_uints,
    packed_size,
    unpack_bits,
    unpack_uints,
)
from flwr_robustcomp.compressors.coding.entropy import decode_ranks, decode_symbols, encode_ranks, encode_symbols
from flwr_robustcomp.compressors.coding.levels import FixedLevels
from flwr_robustcomp.compressors.coding.positions import Coding, Positions, fixed_size, largest_size, read_fixed, write_fixed
from flwr_robustcomp.compressors.coding.rans import Levels
from flwr_robustcomp.errors import WireError

__all__ = ["read_older_levels", "read_older_positions", "read_older_signs", "write_older_positions", "write_older_signs"]


def read_older_levels(body: bytes, d: int, fixed: FixedLevels) -> Levels:
    """Decode d quantisation levels from the legacy entropy-coded format; raises `WireError` unless it is canonical.

    A leading byte says whether they are ANS-coded or in the fixed-width encoding ``fixed``.
    """
    form, data = body[:1], body[1:]
    if form == b"\0":
        levels = fixed.unpack(data, d)
        shorter = len(encode_symbols(levels.astype(np.int32) + fixed.s)) < len(data)
    elif form == b"\1":
        levels = (decode_symbols(data, d, 2 * fixed.s + 1) - fixed.s).astype(np.int16)
        shorter = len(data) >= fixed.size(d)
    else:
        raise WireError("the form of older levels must be 0 or 1")
    if shorter:
        raise WireError("the other form of the levels is shorter")
    return levels


_FIXED, _RICE, _ENTROPY = 0, 1, 2
_SPARSE = 128  # the ANS-coded bitmap is tried only above a density of 1 / _SPARSE


def write_older_positions(index: Positions, d: int, coding: Coding) -> bytes:
    """Encode sparse indices in the legacy format; used only in tests and to check that received bytes are canonical."""
    if coding == "fixed":
        return write_fixed(index, d)
    forms = [write_fixed(index, d), _write_rice(index, d)]
    if index.size * _SPARSE > d > index.size:
        mask = np.zeros(d, np.int32)
        mask[index] = 1
        forms.append(encode_ranks(mask, np.array([d - index.size, index.size])))
    data = min(forms, key=len)
    return bytes([forms.index(data)]) + data


def read_older_positions(data: bytes, k: int, d: int, coding: Coding) -> Positions:
    """Decode k ascending, distinct indices below d from the legacy format; raises `WireError` unless it is canonical."""
    if coding == "fixed":
        return read_fixed(data, k, d)
    if not 1 <= len(data) <= largest_size(k, d, coding):
        raise WireError(f"positions must take 1 to {largest_size(k, d, coding)} bytes, got {len(data)}")
    if data[0] == _FIXED:
        index = read_fixed(data[1:], k, d)
    elif data[0] == _RICE:
        index = _read_rice(data[1:], k, d)
    elif data[0] == _ENTROPY and k < d:
        chunks = decode_ranks(data[1:], np.array([d - k, k]))
        index = np.concatenate([start + np.flatnonzero(ones) for start, ones in chunks])
    else:
        raise WireError(f"the code of positions must be 0, 1 or 2, got {data[0]}")
    if index.size != k or index[-1] >= d or bool((np.diff(index) <= 0).any()):
        raise WireError(f"positions must be {k} ascending distinct numbers below {d}")
    if not _is_canonical(index, data, d):
        raise WireError("positions are not in their canonical code")
    return index


def _is_canonical(index: Positions, data: bytes, d: int) -> bool:
    """Whether ``data``, which decoded to ``index``, is exactly the encoding that `write_older_positions` produces."""
    if data[0] != _ENTROPY:
        return write_older_positions(index, d, "entropy") == data
    # An ANS encoding that ends in an empty state is unique, so only check that no other form is as short.
    shortest = min(fixed_size(index.size, d), len(_write_rice(index, d)))
    return index.size * _SPARSE > d and len(data) - 1 < shortest


def _rice_parameter(k: int, d: int) -> int:
    """Return the Rice code's parameter (low bits sent raw) for gaps between k random indices below d: about log2(ln 2 d/k)."""
    return max(0, round(math.log2(max(1.0, math.log(2) * d / k))))


def _write_rice(index: Positions, d: int) -> bytes:
    k, r = index.size, _rice_parameter(index.size, d)
    gaps = np.diff(index, prepend=-1) - 1
    ends = np.cumsum(gaps >> r) + np.arange(k)  # place of each unary code's closing one
    unary = np.zeros(int(ends[-1]) + 1, np.bool_)
    unary[ends] = True
    return pack_bits(unary) + (pack_uints((gaps & ((1 << r) - 1)).astype(np.uint32), r) if r else b"")


def _read_rice(data: bytes, k: int, d: int) -> Positions:
    r = _rice_parameter(k, d)
    low = packed_size(k, r)
    if len(data) <= low:
        raise WireError("truncated positions")
    ends = np.flatnonzero(unpack_bits(data[: len(data) - low], 8 * (len(data) - low)))
    if ends.size != k:
        raise WireError(f"positions must be {k}, got {ends.size}")
    quotients = np.diff(ends, prepend=-1) - 1
    gaps = quotients.astype(np.int64) << r
    if r:
        gaps |= unpack_uints(data[len(data) - low :], k, r)
    return np.cumsum(gaps + 1) - 1


_HEAD = struct.Struct("<II")  # the number of positive signs, and the byte length of the encoded signs


def write_older_signs(positive: npt.NDArray[np.bool_]) -> bytes:
    """Encode k signs in the legacy format: a header, then a bitmap or, if shorter, an ANS code (empty if all are equal)."""
    count = int(positive.sum())
    all_equal = count in (0, positive.size)
    coded = b"" if all_equal else encode_ranks(positive.astype(np.int32), np.array([positive.size - count, count]))
    signs = min(pack_bits(positive), coded, key=len)  # equally short: the bitmap
    return _HEAD.pack(count, len(signs)) + signs


def read_older_signs(body: bytes, k: int) -> tuple[npt.NDArray[np.bool_], bytes]:
    """Decode k legacy signs from the start of ``body``; return the mask of positive signs and the remaining bytes.

    Raises `WireError` unless the encoding is canonical.
    """
    if len(body) < _HEAD.size:
        raise WireError("truncated signs")
    count, length = _HEAD.unpack_from(body)
    stop = _HEAD.size + length
    signs = body[_HEAD.size : stop]
    if len(signs) != length or length > packed_size(k) or count > k:
        raise WireError("truncated or over-long signs")
    if not length:
        positive = np.full(k, count == k)
    elif length == packed_size(k):
        check_padding(signs, k)
        positive = unpack_bits(signs, k).astype(np.bool_)
    elif 0 < count < k:
        positive = np.concatenate([ones for _, ones in decode_ranks(signs, np.array([k - count, count]))]).astype(np.bool_)
    else:
        raise WireError("signs that are all alike take no bytes")
    if write_older_signs(positive) != body[:stop]:
        raise WireError("signs are not in their canonical form")
    return positive, body[stop:]
