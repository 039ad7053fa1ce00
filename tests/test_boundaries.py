"""Promises about the package's own source, held by reading it: what may import, make or read what, and where."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from torch.utils._device import _device_constructors

import flwr_robustcomp

PACKAGE = Path(flwr_robustcomp.__file__).parent
FILES = sorted(path.relative_to(PACKAGE).as_posix() for path in PACKAGE.rglob("*.py"))

PUBLIC_FLOWER = ("flwr.app", "flwr.clientapp", "flwr.serverapp")

RANDOM_MODULES = ("random", "np.random", "numpy.random", "torch.random", "secrets")
GENERATORS = {
    *("Generator", "RandomState", "SeedSequence", "default_rng"),
    *("PCG64", "PCG64DXSM", "MT19937", "Philox", "SFC64"),
    *("manual_seed", "seed", "fork_rng", "initial_seed"),
    *("rand", "randn", "randint", "randperm", "rand_like", "randn_like", "bernoulli", "multinomial", "urandom"),
    *("normal_", "uniform_", "bernoulli_", "exponential_", "random_"),
}


DECODERS = ("wire/", "compressors/", "ops/", "migrations/", "simulations/")
"""`wire` checks a peer's bytes before a codec sees them. Migrations and simulations read the user's own files."""

READS_BYTES = {
    "struct.unpack": DECODERS,
    "struct.unpack_from": DECODERS,
    "struct.iter_unpack": DECODERS,
    "int.from_bytes": DECODERS,
    "ast.literal_eval": ("wire/",),
    "np.frombuffer": (*DECODERS, "randomness.py"),
    "torch.frombuffer": (*DECODERS, "strategies/replies/"),
    "np.lib.npyio.NpzFile": ("simulations/", "_internal/"),
    # These can run code.
    "torch.load": ("migrations/",),
    "pickle.loads": ("simulations/engines/",),
    "pickle.load": (),
    "np.load": (),
    "eval": (),
    "exec": (),
}
"""The packages that may call each function that turns bytes into values."""


@cache
def _tree(file: str) -> ast.Module:
    return ast.parse((PACKAGE / file).read_text(encoding="utf-8"))


def _imports(file: str) -> Iterator[str]:
    for node in ast.walk(_tree(file)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{file}: relative import"
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


@cache
def _calls(file: str) -> frozenset[str]:
    nodes = ast.walk(_tree(file))
    calls = (node.func for node in nodes if isinstance(node, ast.Call) and isinstance(node.func, ast.Name | ast.Attribute))
    return frozenset(map(ast.unparse, calls))


def _inside(name: str, packages: tuple[str, ...]) -> bool:
    return any(name == package or name.startswith(f"{package}.") for package in packages)


@pytest.mark.slow
def test_one_package_touches_flowers_internals() -> None:
    for file in (file for file in FILES if not file.startswith("wire/flower/")):
        flower = [name for name in _imports(file) if _inside(name, ("flwr",))]
        assert [name for name in flower if not _inside(name, PUBLIC_FLOWER)] == [], file
        assert not any(part.startswith("_") for name in flower for part in name.split(".")), file


@pytest.mark.slow
def test_only_randomness_py_makes_generators() -> None:
    for file in set(FILES) - {"randomness.py"}:
        assert [name for name in _imports(file) if _inside(name, RANDOM_MODULES)] == [], file
        for call in _calls(file):
            module, _, function = call.rpartition(".")
            assert not (module and _inside(module, RANDOM_MODULES)), f"{file}: {call}"
            assert function not in GENERATORS or module in ("rng", "self.rng"), f"{file}: {call}"


def test_randomness_py_does_make_them() -> None:
    assert {"np.random.Generator", "np.random.PCG64"} <= _calls("randomness.py")


@pytest.mark.slow
def test_every_new_tensor_names_its_device() -> None:
    """Otherwise it lands on the app's default device. A factory that is passed on as a function names none either."""
    factories = {factory.__name__ for factory in _device_constructors()}
    unnamed = []
    for file in FILES:
        nodes = list(ast.walk(_tree(file)))
        named = {node.func for node in nodes if isinstance(node, ast.Call) and "device" in [k.arg for k in node.keywords]}
        for node in nodes:
            is_factory = isinstance(node, ast.Attribute) and node.attr in factories and ast.unparse(node).startswith("torch.")
            if is_factory and node not in named:
                unnamed.append(f"{file}:{node.lineno}")
        assert not factories & {name.removeprefix("torch.") for name in _imports(file) if name.startswith("torch.")}, file
    assert unnamed == []


def test_bytes_are_read_where_they_may_be() -> None:
    for file in FILES:
        for call in _calls(file) & READS_BYTES.keys():
            assert file.startswith(READS_BYTES[call]), f"{file}: {call}"


@pytest.mark.slow
def test_no_asserts() -> None:
    found = [(file, node.lineno) for file in FILES for node in ast.walk(_tree(file)) if isinstance(node, ast.Assert)]
    assert found == []
