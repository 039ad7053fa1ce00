"""Contract checks for compressors: numerical guarantees, serialisation, and handling of malformed payloads."""

from __future__ import annotations

import math
import struct
from collections.abc import Collection

import numpy as np
import torch
from hypothesis import strategies as st
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.compressors import Compressor, Payload
from flwr_robustcomp.compressors.payload import working_dtype
from flwr_robustcomp.errors import WireError
from flwr_robustcomp.ops.norms import NORM_ORDERS, vector_norm
from flwr_robustcomp.testing.promise import Promise, dtypes, gaussian, hold, hold_all, promise, rng, tolerance, vectors


@promise("as many bytes travel as encoded_size says, or fewer, and the header has fewer than 32", x=vectors())
def _size(q: Compressor, x: Tensor) -> None:
    payload = q.compress(x, rng())
    form, sent = q.sent_as(payload)
    header, packed, most = struct.calcsize(form.header), len(wire.pack(payload, q).data), q.encoded_size(x.numel(), x.dtype)
    hold(packed == header + len(sent.body), f"{packed} bytes travel, with a header of {header} and a body of {len(sent.body)}")
    hold(packed <= most, f"{packed} bytes travel, and encoded_size says {most}")
    hold(header <= struct.calcsize(q.header) < 32, f"the header has {header} bytes")


@promise("what is written is read back bit for bit", x=vectors())
def _bit_exact(q: Compressor, x: Tensor) -> None:
    payload = q.compress(x, rng())
    array = wire.pack(payload, q)
    hold(wire.read_packed(array, q, tuple(x.shape), x.dtype) == payload, "the server reads another payload")
    reader, same = wire.unpack_trusted(array)
    hold(same == q.sent_as(payload)[1], "its name and header alone lead to another payload")
    hold(torch.equal(reader.decompress(same), q.decompress(payload)), "its name and header alone lead to another vector")


def _read_or_refuse(q: Compressor, data: bytes, like: Payload) -> None:
    """Assert that the bytes ``data`` are either rejected with `WireError`, or decode to finite values and re-encode exactly.

    They are parsed as a payload with the shape and dtype of ``like``.
    """
    array = wire.pack(like, q)
    array.data = data
    try:
        payload = wire.read_packed(array, q, like.shape, like.dtype)
    except WireError:
        return
    hold(wire.pack(payload, q).data == data, f"check lets {data.hex(' ')} pass, which encode does not write")
    dense = q.decompress(payload)
    hold(bool(torch.isfinite(dense).all()), f"{data.hex(' ')} stands for {dense}")
    hold(math.isfinite(q.norm(payload, 2)), f"{data.hex(' ')} has the norm {q.norm(payload, 2)}")


@promise("random bytes are refused with a WireError, or are what encode writes", noise=st.binary(max_size=120), dtype=dtypes)
def _random_bytes(q: Compressor, noise: bytes, dtype: torch.dtype) -> None:
    like, size = q.compress(gaussian(23, dtype), rng()), q.encoded_size(23, dtype)
    _read_or_refuse(q, noise, like)
    _read_or_refuse(q, (noise * size)[:size].ljust(size, b"\0"), like)


@promise(
    "a payload with a changed byte is refused with a WireError, or is what encode writes",
    place=st.integers(0, 10**6),
    flip=st.integers(1, 255),
    dtype=dtypes,
    d=st.integers(1, 40),
)
def _changed_bytes(q: Compressor, place: int, flip: int, dtype: torch.dtype, d: int) -> None:
    like = q.compress(gaussian(d, dtype), rng())
    data = bytearray(wire.pack(like, q).data)
    data[place % len(data)] ^= flip
    _read_or_refuse(q, bytes(data), like)


@promise("a payload of another length is refused with a WireError", change=st.sampled_from([-1, 1, 1000]))
def _lengths(q: Compressor, change: int) -> None:
    payload = q.compress(gaussian(23), rng())
    array = wire.pack(payload, q)
    array.data = array.data[:change] if change < 0 else array.data + bytes(change)
    try:
        wire.read_packed(array, q, payload.shape, payload.dtype)
    except WireError as error:
        known = q.exact_size or change > 100
        hold(not known or "data must be" in str(error), f"it says {str(error)!r}")
    else:
        hold(False, f"one with {change:+d} bytes is read")


PAYLOAD_PROMISES: tuple[Promise[Compressor], ...] = (_size, _bit_exact, _random_bytes, _changed_bytes, _lengths)
"""The contract checks on a compressor's wire format: size, round trip, and malformed bytes."""


_dimensions = st.sampled_from([1, 7, 8, 9, 257])
_DRAWS = 150


@promise("Q(x) has the shape and the dtype of x and is finite, and its bytes are as many as body_size says", x=vectors())
def _shape_and_size(q: Compressor, x: Tensor) -> None:
    q.delta(x.numel())
    payload = q.compress(x, rng())
    dense = q.decompress(payload)
    hold((dense.shape, dense.dtype) == (x.shape, x.dtype), f"Q(x) is {tuple(dense.shape)} of {dense.dtype}")
    hold(bool(torch.isfinite(dense).all()), f"Q(x) = {dense}")
    size, body = q.body_size(x.numel(), x.dtype), len(payload.body)
    hold(body == size if q.exact_size else body <= size, f"the body has {body} bytes, and body_size says {size}")


@promise("Q(x) is zero wherever x is, as keeps_zeros says", lambda q: q.keeps_zeros, x=vectors())
def _zeros(q: Compressor, x: Tensor) -> None:
    dense = q.decompress(q.compress(x, rng()))
    hold(not bool(dense[x == 0].any()), f"Q(x) = {dense}")


@promise("||Q(x) - x||^2 <= (1 - delta) ||x||^2 for every x", lambda q: q.pointwise, x=vectors())
def _delta(q: Compressor, x: Tensor) -> None:
    promised = q.delta(x.numel())
    if promised is None:
        return
    slack = tolerance(x.dtype) + (0.01 if x.dtype.itemsize == 2 else 0)
    if energy := float(x.double().square().sum()):  # near the subnormals, rounding errors are as large as the entries
        slack += x.numel() * (torch.finfo(x.dtype).smallest_normal * torch.finfo(x.dtype).eps) ** 2 / energy
    measured = q.measured_delta(x)
    hold(measured >= promised - slack, f"delta is {measured:.6g} here, and delta({x.numel()}) says {promised:.6g}")


@promise("E ||Q(x) - x||^2 <= (1 - delta) ||x||^2, over draws and rounds", heavy=st.booleans())
def _mean_delta(q: Compressor, heavy: bool) -> None:
    x, promised = gaussian(60, torch.float64, heavy=heavy), q.delta(60)
    if promised is None:
        return
    hold(0 < promised <= 1, f"delta(60) = {promised}")
    generator, errors = rng(1), []
    for round_ in range(1 if q.pointwise else _DRAWS):
        drawn = q.for_round(round_)
        errors.append(float((drawn.decompress(drawn.compress(x, generator)) - x).square().sum()))
    energy, margin = float(x.square().sum()), 3 * float(np.std(errors)) / math.sqrt(len(errors))
    measured = 1 - float(np.mean(errors)) / energy
    hold(
        measured >= promised - 1e-12 - margin / energy,
        f"delta is {measured:.4g} in the mean, and delta(60) says {promised:.4g}",
    )


@promise(
    "Q(x) is an orthogonal projection of x, as projects says",
    lambda q: q.projects,
    dtype=st.sampled_from([torch.float32, torch.float64]),
    d=st.integers(1, 300),
    seed=st.integers(0, 2**16),
    heavy=st.booleans(),
)
def _projection(q: Compressor, dtype: torch.dtype, d: int, seed: int, heavy: bool) -> None:
    x = gaussian(d, dtype, seed, heavy=heavy)
    payload = q.compress(x, rng(seed))
    dense = q.decompress(payload).double()
    product, energy = float(x.double() @ dense), float(dense.square().sum())
    close = math.isclose(product, energy, rel_tol=1e-5, abs_tol=1e-5 * float(x.double().square().sum()))
    hold(close, f"<x, Q(x)> = {product:.6g} and ||Q(x)||^2 = {energy:.6g}")
    norm = q.norm(payload)
    hold(math.isclose(norm**2, energy, rel_tol=1e-5), f"norm(payload)^2 = {norm**2:.6g} and ||Q(x)||^2 = {energy:.6g}")


@promise("rows that are compressed together give the payloads of single vectors", d=_dimensions, dtype=dtypes)
def _rows(q: Compressor, d: int, dtype: torch.dtype) -> None:
    x = torch.stack([gaussian(d, dtype, seed) for seed in range(5)])
    together = q.compress_rows(x, [rng(seed) for seed in range(5)])
    single = [q.compress(row, rng(seed)) for seed, row in enumerate(x)]
    hold(together == single, "compress_rows gives others than compress")
    dense = q.decompress_rows(together)
    hold(torch.equal(dense, torch.stack([q.decompress(p) for p in single])), "decompress_rows gives others than decompress")


@promise(
    "accumulate adds the weighted sum of the vectors", d=st.sampled_from([1, 9, 1030]), dtype=dtypes, m=st.sampled_from([0, 12])
)
def _weighted_sum(q: Compressor, d: int, dtype: torch.dtype, m: int) -> None:
    payloads = [q.compress(gaussian(d, dtype, seed), rng(seed)) for seed in range(m)]
    weights = rng(5).random(m).tolist()
    out = torch.ones(d, dtype=working_dtype(dtype), device="cpu")
    q.accumulate(out, payloads, weights)
    wanted = torch.ones(d, dtype=torch.float64, device="cpu")
    for weight, payload in zip(weights, payloads, strict=True):
        wanted += weight * q.decompress(payload).double()
    rel, absolute = (1e-2, 3e-2) if dtype.itemsize == 2 else (1e-5, 1e-5)
    off = float((out.double() - wanted).abs().max())
    hold(torch.allclose(out.double(), wanted, rtol=rel, atol=absolute), f"it is off by up to {off:.3g}")


@promise("norm is that of Q(x), and ||x|| lies in norm_bounds", x=vectors(), order=st.sampled_from(NORM_ORDERS))
def _norms(q: Compressor, x: Tensor, order: float) -> None:
    payload = q.compress(x, rng())
    dense = q.decompress(payload)
    # Rounding is relative, but no finer than the step between the subnormals of the dtype.
    grain = dense.numel() * torch.finfo(x.dtype).smallest_normal * torch.finfo(x.dtype).eps
    packed_norm, dense_norm = q.norm(payload, order), vector_norm(dense, order)
    same = math.isclose(packed_norm, dense_norm, rel_tol=2e-2 if x.dtype.itemsize == 2 else 1e-5, abs_tol=grain)
    hold(same, f"norm says {packed_norm:.6g}, and Q(x) has {dense_norm:.6g}")
    (low, high), input_norm = q.norm_bounds(payload, order), vector_norm(x, order)
    slack = tolerance(x.dtype) * 4
    hold(
        low * (1 - slack) - 1e-4 <= input_norm <= high * (1 + slack) + 1e-4,
        f"||x|| = {input_norm:.6g} and norm_bounds says [{low:.6g}, {high:.6g}]",
    )


@promise("the zero vector stays zero, or becomes all ones where no norm is sent", d=st.integers(1, 40))
def _zero_vector(q: Compressor, d: int) -> None:
    dense = q.decompress(q.compress(torch.zeros(d, device="cpu"), rng()))
    wanted = torch.zeros(d, device="cpu") if q.embeds_norm or q.keeps_zeros else torch.ones(d, device="cpu")
    hold(torch.equal(dense, wanted), f"Q(0) = {dense}")


_BAD = {
    "x must be finite": [torch.tensor([1.0, math.nan], device="cpu"), torch.tensor([1.0, -math.inf], device="cpu")],
    "number of entries of x must be at least 1, got 0": [torch.tensor([], device="cpu")],
    "dtype of x must be one of float16, bfloat16, float32, float64, got torch.int64": [torch.tensor([1, 2], device="cpu")],
}


@promise("a vector that cannot be compressed is refused in words", message=st.sampled_from(list(_BAD)))
def _refusals(q: Compressor, message: str) -> None:
    for x in _BAD[message]:
        try:
            q.compress(x, rng())
        except ValueError as error:
            hold(message in str(error), f"{x} is refused with {str(error)!r}")
        else:
            hold(False, f"{x} is compressed")


@promise(
    "vectors near the largest number of float32 are compressed, and a transposed tensor as its copy is", seed=st.integers(0, 9)
)
def _layout(q: Compressor, seed: int) -> None:
    hold(q.compress(torch.full((8,), 2e38, device="cpu"), rng()).shape == (8,), "a vector of 2e38 has another shape")
    x = gaussian(48, seed=seed).reshape(6, 8)
    hold(q.compress(x.T, rng()) == q.compress(x.T.contiguous(), rng()), "the payload depends on the layout in memory")


@promise("it asks for a generator exactly where it is randomized", d=st.integers(5, 40))
def _randomness(q: Compressor, d: int) -> None:
    x = gaussian(d)
    if not q.randomized:
        hold(q.compress(x) == q.compress(x, rng(9)), "the generator changes the payload, and randomized is False")
        return
    try:
        q.compress(x)
    except ValueError as error:
        hold("rng must be a numpy Generator" in str(error), f"it says {str(error)!r}")
    else:
        hold(False, "it compresses without a generator, and randomized is True")


@promise("E[Q(x)] = x, and E ||Q(x) - x||^2 <= omega ||x||^2", lambda q: q.unbiased, draws=st.just(1000))
def _unbiased(q: Compressor, draws: int) -> None:
    x = gaussian(30, torch.float64)
    drawn = torch.stack([q.decompress(q.compress(x, rng(seed))) for seed in range(draws)])
    rare = 4 * float((drawn - x).abs().max()) / draws  # allows for values too rare to appear reliably in the sample
    error = 4 * drawn.std(dim=0, correction=0) / math.sqrt(draws) + rare
    off = (drawn.mean(dim=0) - x).abs()
    hold(
        bool((off <= error + 1e-12).all()),
        f"the mean of {draws} draws is off by {float((off / error).max()) * 4:.1f} standard errors",
    )
    if (omega := q.omega(30)) is not None and q.for_round(1) == q:  # otherwise omega holds only on average over rounds
        measured = float((drawn - x).square().sum(dim=1).mean()) / float(x.square().sum())
        hold(measured <= omega * 1.05 + 1e-12, f"omega is {measured:.4g} in the mean, and omega(30) says {omega:.4g}")


COMPRESSOR_PROMISES: tuple[Promise[Compressor], ...] = (
    *(
        _shape_and_size,
        _zeros,
        _delta,
        _mean_delta,
        _projection,
        _rows,
        _weighted_sum,
        _norms,
        _zero_vector,
        _refusals,
        _layout,
        _randomness,
        _unbiased,
    ),
    *PAYLOAD_PROMISES,
)
"""All contract checks for compressors; the test suite applies them to every built-in compressor."""


def check_compressor(q: Compressor, *, besides: Collection[str] = (), examples: int = 50) -> None:
    """Test a compressor against the contract of `Compressor` on generated inputs.

    Give ``q`` small settings, such as a low k or rank, because most test vectors are short. Tries ``examples`` inputs for each
    of the `COMPRESSOR_PROMISES`, except those named in ``besides``. A failure raises `BrokenPromise` with the violated
    property, the observed behaviour and the smallest failing input.

    Examples
    --------
    >>> from flwr_robustcomp import TopK
    >>> from flwr_robustcomp.testing import check_compressor
    >>> check_compressor(TopK(ratio=0.5), examples=5)
    """
    hold_all(COMPRESSOR_PROMISES, q, besides, examples)
