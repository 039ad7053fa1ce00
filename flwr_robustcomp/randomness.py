"""All random generators of the package, derived from (run seed, round, partition, purpose).

Node ids and the number of workers vary between runs and are not used, so every engine draws the same numbers.
"""

from __future__ import annotations

import functools
import hashlib
import random
import secrets
import sys
import zlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch, torch_is_loaded
from flwr_robustcomp.errors import ConfigurationError

Sampler = random.Random
"""The kind of generator with which Flower samples nodes."""

_GOLDEN = np.uint64(0x9E3779B97F4A7C15)
_MIX_1 = np.uint64(0xBF58476D1CE4E5B9)
_MIX_2 = np.uint64(0x94D049BB133111EB)
_MASK = 2**64 - 1
_BLOCK = 1 << 20


def generator(seed: int, purpose: str, *, round_: int = 0, partition: int = 0) -> np.random.Generator:
    """Return a fresh PCG64 generator that depends only on the run's seed, the purpose, the round and the partition.

    ``seed`` is non-negative. Each ``purpose`` (``"data"``, ``"compress"``, ...) gives an independent stream. Round 0 is the
    setup before the first server round. ``partition`` is the node's partition id, which is the same on all engines.
    """
    # crc32, not hash(): Python salts hash() for every process.
    return np.random.Generator(np.random.PCG64([seed, zlib.crc32(purpose.encode()), round_, partition]))


def secret_seed() -> int:
    """Draw an unpredictable seed in [0, 2**63) from the operating system's source of randomness."""
    return secrets.randbits(63)


def secret_token() -> str:
    """Draw a password of 256 bits from the operating system's source of randomness."""
    return secrets.token_hex(32)


def secret_gaussians(count: int) -> npt.NDArray[np.float64]:
    """Draw cryptographically secure standard normal samples, shape (count,), from the operating system's randomness.

    Unlike with NumPy's generators, no sample reveals another. Each is the normal quantile at the middle of one of 2**52 equal
    subintervals of (0, 1).
    """
    cells = np.frombuffer(secrets.token_bytes(8 * count), np.uint64) >> np.uint64(12)
    return np.asarray(torch.special.ndtri(torch.from_numpy((cells + 0.5) * 2.0**-52)))


@contextmanager
def forked_torch(seed: int | None = None) -> Iterator[None]:
    """Save torch's global generators on the CPU and every device, seed them if a ``seed`` is given, and restore them at exit.

    Reading the state of a GPU would initialise it. So one that is not yet in use is taken to hold the CPU's seed, as it does
    after `torch.manual_seed`, and gets that seed back. This also holds if the block is the first to use the GPU.
    """
    outer_seed = torch.initial_seed()
    cpu_state = torch.get_rng_state()
    backends = _backends()
    states = {backend: _device_states(backend) for backend in backends if _is_initialised(backend)}
    try:
        if seed is not None:
            torch.default_generator.manual_seed(seed)
        for backend in backends:
            if seed is not None:
                _seed_devices(backend, seed)
            elif backend not in states:
                _seed_devices(backend, outer_seed)
        yield
    finally:
        torch.set_rng_state(cpu_state)
        for backend in _backends():  # the block may have registered another
            if backend in states:
                for device, state in enumerate(states[backend]):
                    backend.set_rng_state(state, device)
            else:
                _seed_devices(backend, outer_seed)


def torch_random_state() -> list[bytes]:
    """Return the states of torch's global generators, on the CPU and every device in use, to tell whether code has drawn."""
    states = [torch.get_rng_state()]
    for backend in filter(_is_initialised, _backends()):
        states.extend(_device_states(backend))
    return [state.numpy(force=True).tobytes() for state in states]


def _backends() -> list[Any]:
    """Return the modules, such as `torch.cuda`, that `torch.manual_seed` seeds and that have a device."""
    names = ("cuda", "mps", "xpu", "mtia", torch._C._get_privateuse1_backend_name())
    modules = [sys.modules.get(f"torch.{name}") for name in names]
    return [module for module in modules if _has_generators(module)]


def _has_generators(backend: Any) -> bool:
    if not hasattr(backend, "get_rng_state") or not backend.device_count():
        return False
    return not (hasattr(backend, "_is_in_bad_fork") and backend._is_in_bad_fork())  # a fork cannot use its parent's GPU


def _is_initialised(backend: Any) -> bool:
    return not hasattr(backend, "is_initialized") or bool(backend.is_initialized())  # MPS is always ready


def _device_states(backend: Any) -> list[torch.Tensor]:
    return [backend.get_rng_state(device) for device in range(backend.device_count())]


def _seed_devices(backend: Any, seed: int) -> None:
    """Seed a backend's devices. One that is not initialised keeps the latest seed until its first use."""
    if hasattr(backend, "manual_seed_all"):
        backend.manual_seed_all(seed)
    else:  # MPS has a single device
        backend.manual_seed(seed)


def seeded_torch(seed: int, purpose: str, *, round_: int = 0, partition: int = 0) -> AbstractContextManager[None]:
    """Temporarily seed torch's global generators, used by weight initialisation and dropout; arguments as for `generator`."""
    return forked_torch(_torch_seed(seed, purpose, round_, partition))


@contextmanager
def seeded_python(seed: int, purpose: str, *, round_: int = 0) -> Iterator[None]:
    """Temporarily seed Python's global generator, with which Flower samples nodes; arguments as for `generator`.

    Examples
    --------
    >>> import random
    >>> from flwr_robustcomp.randomness import seeded_python
    >>> def sampled(round_):
    ...     with seeded_python(0, "sample", round_=round_):
    ...         return random.sample(range(100), 3)
    >>> sampled(1) == sampled(1), sampled(1) == sampled(2)
    (True, False)
    """
    before = random.getstate()
    random.seed(int(generator(seed, purpose, round_=round_).integers(2**63)))
    try:
        yield
    finally:
        random.setstate(before)


@functools.lru_cache(maxsize=4096)
def _torch_seed(seed: int, purpose: str, round_: int, partition: int) -> int:
    return int(generator(seed, purpose, round_=round_, partition=partition).integers(2**63))


@contextmanager
def sampling_from(sampler: Sampler) -> Iterator[None]:
    """Temporarily make Flower sample nodes with ``sampler``, a generator kept apart from any that draws privacy noise."""
    before = random.getstate()
    random.setstate(sampler.getstate())
    try:
        yield
    finally:
        sampler.setstate(random.getstate())
        random.setstate(before)


def detach_sampler() -> Sampler:
    """Return a copy of Python's global generator and reseed the global one, so that neither predicts the other."""
    sampler = Sampler()
    sampler.setstate(random.getstate())
    random.seed()
    return sampler


def sampler_state(sampler: Sampler) -> dict[str, Any]:
    """Return a generator's state as a JSON value."""
    version, words, gauss = sampler.getstate()
    return {"python": [version, list(words), gauss]}


def restored_sampler(state: object) -> Sampler:
    """Rebuild a generator from the output of `sampler_state`; raise `ConfigurationError` for any other value."""
    match state:
        case {"python": [3, [*words], None | float() as gauss]} if (
            len(words) == 625 and all(type(word) is int and 0 <= word < 2**32 for word in words) and words[-1] <= 624
        ):
            sampler = Sampler()
            sampler.setstate((3, tuple(words), gauss))
            return sampler
    raise ConfigurationError("random must hold the state of Python's Mersenne Twister")


def seed_globals(seed: int, purpose: str, *, round_: int = 0, partition: int = 0) -> None:
    """Seed the global generators of Python, NumPy and torch, which a user's app draws from; arguments as for `generator`."""
    number = _torch_seed(seed, purpose, round_, partition)
    random.seed(number)
    np.random.seed(number % 2**32)  # noqa: NPY002
    torch.manual_seed(number)


@contextmanager
def seeded_globals(seed: int, purpose: str, *, round_: int = 0, partition: int = 0) -> Iterator[None]:
    """Temporarily seed the global generators of Python, NumPy and torch; arguments as for `generator`."""
    before = np.random.get_state()  # noqa: NPY002
    np.random.seed(_torch_seed(seed, purpose, round_, partition) % 2**32)  # noqa: NPY002
    try:
        with seeded_python(seed, purpose, round_=round_), seeded_torch(seed, purpose, round_=round_, partition=partition):
            yield
    finally:
        np.random.set_state(before)  # noqa: NPY002


@contextmanager
def isolated_globals(occasion: str) -> Iterator[None]:
    """Keep what a user's function seeds or draws away from the global generators of Python, NumPy and torch.

    Restoring them is not enough, because the function would have drawn the privacy noise that comes next. So each is also
    seeded with a hash of its next numbers and the ``occasion``, which must differ between calls that should draw differently.
    A seeded app stays repeatable. This does not import torch.
    """
    with ExitStack() as restore:
        restore.callback(random.setstate, random.getstate())
        random.seed(_hashed_seed(occasion, random.randbytes(32)))
        restore.callback(np.random.set_state, np.random.get_state(legacy=False))  # noqa: NPY002
        np.random.seed(_hashed_seed(occasion, np.random.bytes(32)) % 2**32)  # noqa: NPY002
        if torch_is_loaded():
            restore.enter_context(forked_torch(_hashed_seed(occasion, _next_torch_draws())))
        else:
            restore.callback(_reseed_torch_if_loaded)
        yield


def _hashed_seed(occasion: str, draws: bytes) -> int:
    return int(hashlib.blake2b(draws + occasion.encode(), digest_size=7).hexdigest(), 16)


def _next_torch_draws() -> bytes:
    """Return the next numbers of torch's CPU generator, without advancing it."""
    twin = torch.Generator()
    twin.set_state(torch.get_rng_state())
    return torch.randint(2**62, (4,), generator=twin, device="cpu").numpy().tobytes()


def _reseed_torch_if_loaded() -> None:
    """Leave torch as unpredictable as a fresh import is."""
    if torch_is_loaded():
        torch.manual_seed(secret_seed())


def rewinder(value: object) -> Callable[[], object] | None:
    """Return a function that sets a generator of Python, NumPy or torch back to its present state; None for other values."""
    if isinstance(value, np.random.Generator):
        return functools.partial(setattr, value.bit_generator, "state", value.bit_generator.state)
    if isinstance(value, random.Random) and not isinstance(value, random.SystemRandom):
        return functools.partial(value.setstate, value.getstate())
    return functools.partial(value.set_state, value.get_state()) if isinstance(value, torch.Generator) else None


def reseed_global_generators() -> None:
    """Seed the global generators of Python, NumPy and torch from the operating system."""
    random.seed()
    np.random.seed()  # noqa: NPY002 (Flower's privacy noise comes from it)
    torch.manual_seed(secret_seed())


def global_random_state() -> dict[str, Any]:
    """Return the states of the global generators of Python and NumPy as a JSON value.

    Flower draws its differential privacy noise from them: a stored state reveals that noise, and a restored one repeats it.
    """
    version, internal, gauss = random.getstate()
    name, keys, position, has_gauss, cached = np.random.get_state(legacy=True)  # noqa: NPY002 (Flower's, not ours)
    return {
        "python": [version, list(internal), gauss],
        "numpy": [name, np.asarray(keys).tolist(), position, has_gauss, cached],
    }


def check_global_random_state(state: object) -> None:
    """Raise `ConfigurationError` unless ``state`` is valid for `set_global_random_state`; no generator is changed."""
    _generator_states(state)


def set_global_random_state(state: dict[str, Any]) -> None:
    """Restore the global generators of Python and NumPy from the output of `global_random_state`.

    Any other value raises `ConfigurationError` and changes nothing.
    """
    python, numpy = _generator_states(state)
    random.setstate(python)
    np.random.set_state(numpy)  # noqa: NPY002


def _generator_states(state: object) -> tuple[tuple[Any, ...], tuple[Any, ...]]:
    """Validate the output of `global_random_state`; return the states of Python's and NumPy's generators, ready to set."""
    match state:
        case {"numpy": ["MT19937", [*keys], position, 0 | 1 as spare, float(cached)]} if (
            len(keys) == 624
            and all(type(word) is int and 0 <= word < 2**32 for word in (*keys, position, spare))
            and position <= 624
        ):
            return restored_sampler(state).getstate(), ("MT19937", np.array(keys, dtype=np.uint32), position, spare, cached)
    raise ConfigurationError("random must hold the states of Python's and NumPy's Mersenne Twisters")


def random_signs(seed: int, round_: int, d: int, *, first: int = 0) -> npt.NDArray[np.int8]:
    """Draw d uniform random signs from (seed, round) alone, so that all nodes of a round get the same signs.

    Parameters
    ----------
    seed : int
        In [0, 2**64).
    round_ : int
        The server round, in [0, 2**32).
    first : int
        The coordinate at which to start, a multiple of 64.

    Returns
    -------
    numpy.ndarray, shape (d,), int8
        -1 and +1.

    Notes
    -----
    The signs are the bits of splitmix64's 64-bit outputs, seeded by `signs_seed`, lowest bit first; a set bit gives +1. A
    shorter draw is a prefix of a longer one.
    """
    words = splitmix64(signs_seed(seed, round_) + first // 64 * int(_GOLDEN) & _MASK, (d + 63) // 64)
    bits = np.unpackbits(words.astype("<u8").view(np.uint8), count=d, bitorder="little")
    return bits.view(np.int8) * np.int8(2) - np.int8(1)


def signs_seed(seed: int, round_: int) -> int:
    """Derive the seed for a round's random signs: output number ``round_ + 1`` of splitmix64 started at the run's ``seed``."""
    z = seed + (round_ + 1) * int(_GOLDEN) & _MASK
    z = (z ^ z >> 30) * int(_MIX_1) & _MASK
    z = (z ^ z >> 27) * int(_MIX_2) & _MASK
    return z ^ z >> 31


def integer_gaussians(seed: int, count: int) -> npt.NDArray[np.int64]:
    """Draw approximately normal integers deterministically from a 64-bit seed.

    Returns
    -------
    numpy.ndarray, shape (count,), int64
        Odd, hence never zero, below 2**18 in magnitude.

    Notes
    -----
    Number i is 2 (a + b + c + e) - 262139, where a, b, c, e are the four 16-bit fields of output i + 1 of splitmix64. A sum of
    four uniform numbers is normal enough for random directions. Unlike a logarithm or cosine, it is exact in every language.
    """
    fields = splitmix64(seed, count).astype("<u8").view("<u2").reshape(count, 4)
    sums: npt.NDArray[np.int64] = fields.sum(axis=1, dtype=np.int64)
    return 2 * sums - 262139


def hashed_places(seed: int, places: int, count: int, start: int = 0) -> npt.NDArray[np.unsignedinteger]:
    """Hash each coordinate to one of ``places`` buckets, identically on every machine and in every version.

    Parameters
    ----------
    seed : int
        Non-negative.
    places : int
        The number of buckets, in [1, 2**32].
    count, start : int
        The number of coordinates, and the index of the first.

    Returns
    -------
    numpy.ndarray, shape (count,), uint16 up to 2**16 places, else uint32
        Each in [0, places), uniform but for a bias below 2**-32.

    Notes
    -----
    Coordinate i gets bucket floor(u places / 2**32), where u is the upper half of output i + 1 of splitmix64. Checkpoints hold
    sums over these buckets and must survive a NumPy upgrade, which may change the streams of NumPy's generators.
    """
    out: npt.NDArray[np.unsignedinteger] = np.empty(count, np.uint16 if places <= 2**16 else np.uint32)
    for first in range(0, count, _BLOCK):
        block = out[first : first + _BLOCK]
        words = splitmix64(seed + (start + first) * int(_GOLDEN) & _MASK, block.size) >> np.uint64(32)
        block[:] = words * np.uint64(places) >> np.uint64(32)
    return out


def splitmix64(seed: int, count: int) -> npt.NDArray[np.uint64]:
    """Return the first ``count`` outputs of the splitmix64 generator started at ``seed``."""
    z = np.uint64(seed) + np.arange(1, count + 1, dtype=np.uint64) * _GOLDEN  # wraps modulo 2**64, as splitmix64 asks
    z = (z ^ (z >> np.uint64(30))) * _MIX_1
    z = (z ^ (z >> np.uint64(27))) * _MIX_2
    return z ^ (z >> np.uint64(31))
