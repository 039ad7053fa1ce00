"""A test mode that stands for another processor: `ULPS_SEED=1 pytest` moves what BLAS and LAPACK return by a few ulps.

It covers the operator ``@`` in the package and in the tests, and the libraries' other products, norms and decompositions. As
on a real processor, the same input gives the same output, also up to a sign or a power of two; symmetric matrices stay
symmetric; and what every order of additions computes exactly stays exact. The package's fixed-order sums do not move, nor do
torch's layers and gradients, nor anything in a process that a test starts.
"""

from __future__ import annotations

import ast
import builtins
import functools
import os
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from _pytest.assertion.rewrite import rewrite_asserts
from torch import Tensor

Array = npt.NDArray[Any]

VARIABLE = "ULPS_SEED"
SEED = int(os.environ[VARIABLE]) if os.environ.get(VARIABLE) else None
"""None where the mode is off."""

ULPS = 4
"""By how many units in the last place an entry moves at most."""

_BITS = {np.dtype(np.float32): np.int32, np.dtype(np.float64): np.int64}
_ODD = np.uint64(0x9E3779B97F4A7C15)  # 2^64 over the golden ratio: the multiplier of Fibonacci hashing
_MATMUL = "__matmul_with_other_ulps__"


def moved(values: Array, seed: int, *, by_place: bool = True) -> Array:
    """Return float32 or float64 values, each moved by a hash of the seed and its mantissa; only normal numbers move.

    With ``by_place`` the hash includes an entry's row and column, since kernels treat the edge of a matrix differently: equal
    entries then part, except for mirror images.
    """
    kind, flat = np.finfo(values.dtype), np.atleast_1d(values)
    bits = flat.view(_BITS[values.dtype])
    key = (bits & ((1 << kind.nmant) - 1)).astype(np.uint64)
    if by_place:
        key += sum((places.astype(np.uint64) * _ODD) >> 7 for places in np.indices(flat.shape[-2:], sparse=True))
    key = (key * _ODD + np.uint64(seed + 1)) * _ODD
    key = ((key ^ (key >> 32)) * _ODD) >> 32
    steps = (key % (2 * ULPS + 1)).astype(bits.dtype) - ULPS
    normal = (np.abs(flat) > 2 * kind.tiny) & (np.abs(flat) < kind.max / 2)
    return (bits + steps * normal).view(values.dtype).reshape(values.shape)


def install(seed: int) -> None:
    """Turn the mode on for the rest of the process; ``@`` changes only in the modules that are imported afterwards."""
    if "flwr_robustcomp" in sys.modules:
        raise RuntimeError("the mode must be installed before flwr_robustcomp is imported")
    setattr(builtins, _MATMUL, _product(lambda a, b: a @ b, seed))
    sys.meta_path.insert(0, _Finder())
    for wrap, owner, names in (
        (_product, np, "dot"),
        (_product, torch.sparse, "mm"),
        (_sum, np, "vdot einsum"),
        (_sum, torch, "cdist"),
        (_norm, np.linalg, "norm"),
        (_norm, torch.linalg, "vector_norm matrix_norm"),  # `Tensor.norm` calls these
        (_decomposition, np.linalg, "eigh eigvalsh eigvals svd qr solve"),
        (_decomposition, torch.linalg, "eigh eigvalsh svd svdvals qr solve pinv cholesky_ex"),
    ):
        for name in names.split():
            own = getattr(owner, name)
            setattr(owner, name, functools.wraps(own)(wrap(own, seed)))
    Tensor.addmm_ = lambda out, a, b: out.add_(getattr(builtins, _MATMUL)(a, b))


def _floats(x: Any) -> Array | None:
    """Return the numbers of a float32 or float64 array, scalar or tensor; None of all else, and of what autograd traces."""
    if isinstance(x, Tensor):
        traced = x.requires_grad or torch._C._functorch.is_functorch_wrapped_tensor(x)
        return x.to_dense().numpy() if x.is_cpu and not traced and x.dtype in (torch.float32, torch.float64) else None
    return np.asarray(x) if isinstance(x, np.ndarray | np.generic) and x.dtype in _BITS else None


def _other(result: Any, seed: int, *, where: Any = True, by_place: bool = True) -> Any:
    """Return a result of the same type, shape and strides, moved where told."""
    if isinstance(result, tuple):
        parts = [_other(part, seed) for part in result]
        return type(result)(*parts) if hasattr(result, "_fields") else type(result)(parts)
    if (values := _floats(result)) is None:
        return result
    other = np.array(values)
    np.copyto(other, moved(values, seed, by_place=by_place), where=where)
    return torch.from_numpy(other) if isinstance(result, Tensor) else other[()]


def _is_exact(result: Any, *factors: Any) -> bool:
    """Whether the factors' products leave a third of the mantissa free, as those of whole numbers do: they add up exactly."""
    values = _floats(result)
    return values is None or sum(map(_width, factors)) <= np.finfo(values.dtype).nmant * 2 // 3


def _width(x: Any) -> int:
    """Return the most bits of the mantissa that an entry uses."""
    if (values := _floats(x)) is None:
        return 0
    stored = np.finfo(values.dtype).nmant
    used = int(np.bitwise_or.reduce(values.view(_BITS[values.dtype]), axis=None)) | 1 << stored
    return stored + 2 - (used & -used).bit_length()


def _support(x: Any) -> Array:
    return (np.asarray(x.to_dense() if isinstance(x, Tensor) else x) != 0).astype(np.float32)


def _product(own: Callable[..., Any], seed: int) -> Callable[..., Any]:
    def product(a: Any, b: Any, *args: Any, **kwargs: Any) -> Any:
        result = own(a, b, *args, **kwargs)
        if args or kwargs or _is_exact(result, a, b) or not (np.ndim(a) and np.ndim(b)):
            return result
        return _other(result, seed, where=np.matmul(_support(a), _support(b)) > 1)  # a single term has no order

    return product


def _sum(own: Callable[..., Any], seed: int) -> Callable[..., Any]:
    def summed(*args: Any, **kwargs: Any) -> Any:
        result = own(*args, **kwargs)
        return result if "out" in kwargs or _is_exact(result, *args) else _other(result, seed, by_place=False)

    return summed


def _norm(own: Callable[..., Any], seed: int) -> Callable[..., Any]:
    def norm(x: Any, *args: Any, **kwargs: Any) -> Any:
        result = own(x, *args, **kwargs)
        if _is_exact(result, x, x) or "out" in kwargs or (args[0] if args else kwargs.get("ord")) == 0:
            return result
        ones = (x != 0).to(x.dtype) if isinstance(x, Tensor) else _support(x)
        several = np.asarray(own(ones, *args, **kwargs) > 1)  # neither a single term nor a maximum is rounded
        return _other(result, seed, where=several, by_place=False)

    return norm


def _decomposition(own: Callable[..., Any], seed: int) -> Callable[..., Any]:
    def decomposition(matrix: Any, *args: Any, **kwargs: Any) -> Any:
        values = _floats(matrix)
        if values is None or np.count_nonzero(values) == np.count_nonzero(np.diagonal(values, 0, -2, -1)):
            return own(matrix, *args, **kwargs)  # a diagonal matrix is its own decomposition
        # LAPACK is backward stable: it decomposes a nearby matrix, whose vectors are far away where its values are close.
        return _other(own(_other(matrix, seed), *args, **kwargs), seed)

    return decomposition


class _Finder:
    """Finds this project's modules that use ``@``. The operator of numpy's arrays cannot be replaced, so their code is."""

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path)
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return None
        file, root = Path(spec.loader.path).resolve(), Path(__file__).resolve().parents[2]
        if not any(file.is_relative_to(root / top) for top in ("flwr_robustcomp", "tests")) or b" @ " not in file.read_bytes():
            return None
        spec.loader = _Loader(name, spec.loader.path)
        return spec


class _Loader(SourceFileLoader, ast.NodeTransformer):
    def get_code(self, fullname: str) -> CodeType:
        """Compile the source with a call for each ``@``; cached bytecode is neither read nor written."""
        source = self.get_data(self.path)
        tree = ast.fix_missing_locations(self.visit(ast.parse(source)))
        if Path(self.path).name.startswith("test_"):
            rewrite_asserts(tree, source, self.path)  # as pytest's own loader would, so that a failure shows its numbers
        return compile(tree, self.path, "exec", dont_inherit=True)

    def visit_BinOp(self, node: ast.BinOp) -> ast.expr:
        self.generic_visit(node)
        if not isinstance(node.op, ast.MatMult):
            return node
        return ast.copy_location(ast.Call(ast.Name(_MATMUL, ast.Load()), [node.left, node.right], []), node)
