"""Low-rank compression of matrices: truncated SVD (k-PCA), unbiased sampling (ATOMO) and subspace iteration."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Literal, cast, get_args

import numpy as np
import numpy.typing as npt

from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors.base import Scalars, ShapeAware
from flwr_robustcomp.compressors.choice import is_matrix
from flwr_robustcomp.compressors.coding.values import as_numpy, values_from_bytes, values_to_bytes
from flwr_robustcomp.compressors.columns import Reader, aligned
from flwr_robustcomp.compressors.payload import Payload, working_dtype
from flwr_robustcomp.errors import WireError, require
from flwr_robustcomp.ops.norms import in_units

if TYPE_CHECKING:
    from torch import Tensor


def truncated_svd(x: Tensor, rank: int) -> tuple[Tensor, Tensor]:
    """Return the factors P and Q of the best rank-r approximation P Q^T of an n x c matrix (Eckart and Young 1936).

    ||X - P Q^T||^2 is the sum of the dropped squared singular values, which is at most (1 - r / min(n, c)) ||X||^2.
    """
    u, s, vt = _svd(x)
    return u[:, :rank], vt[:rank].T * s[:rank]


def _svd(x: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return U, S and V^T of the thin decomposition. LAPACK is faster if a wide matrix is transposed first."""
    if x.shape[0] < x.shape[1]:
        v, s, ut = _svd(x.T)
        return ut.T, s, v.T
    u, s, vt = torch.linalg.svd(x, full_matrices=False)
    return u, s, vt


def live_factors(x: Tensor, rank: int, factor: Callable[[Tensor, int], tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor]:
    """Factorise only the non-zero rows and columns of a matrix, so that the all-zero ones stay exactly zero in P Q^T.

    ``factor`` maps a matrix and a rank to P and Q, like `truncated_svd`. ``rank`` is at most min(x.shape). If fewer than
    ``rank`` rows or columns are non-zero, P is padded with orthonormal columns and Q with zeros.
    """
    rows, columns = (x != 0).any(dim=1), (x != 0).any(dim=0)
    if not rows.any() or bool(rows.all() and columns.all()):
        return factor(x, rank)
    live = x[rows][:, columns]
    smaller = min(rank, *live.shape)
    left, right = factor(live, smaller)
    p, q = x.new_zeros(x.shape[0], smaller), x.new_zeros(x.shape[1], rank)
    p[rows] = left
    q[columns, :smaller] = right
    if smaller < rank:
        # Householder's Q is orthonormal whatever columns follow p, so rank unit vectors suffice; n would take n^2 entries.
        units = torch.eye(x.shape[0], rank, dtype=x.dtype, device="cpu")
        p = torch.cat([p, torch.linalg.qr(torch.cat([p, units], dim=1)).Q[:, smaller:rank]], dim=1)
    return p, q


def atomic_sample(x: Tensor, rank: int, rng: np.random.Generator) -> tuple[Tensor, Tensor]:
    """Return unbiased low-rank factors P and Q by importance sampling of ``rank`` singular directions (Wang et al. 2018).

    Singular value s_i of the n x c matrix is kept with probability p_i, as s_i / p_i. The directions are orthogonal, so

        E||P Q^T - X||^2 = sum_i s_i^2 (1 / p_i - 1) <= (min(n, c) / r - 1) ||X||^2

    for r = ``rank``. The p_i of `atomic_probabilities` minimise this, and uniform p_i attain the bound. Only the marginals
    matter, so the draws need not be independent, as Wang et al.'s are. Systematic sampling keeps exactly r directions: those at
    which the running sum of p passes an integer plus u, for one uniform random u.
    """
    u, s, vt = _svd(x)
    p = atomic_probabilities(s.double().numpy(), rank)
    passed = np.floor(np.cumsum(p) + rng.random())
    kept = np.flatnonzero(np.diff(passed, prepend=0.0) > 0)[:rank]
    # Fewer than r where fewer singular values differ from zero, or where rounding loses one: directions of weight zero join.
    index = np.concatenate([kept, np.setdiff1d(np.arange(p.size), kept)[: rank - kept.size]])
    weight = np.zeros(rank)
    weight[: kept.size] = s.double().numpy()[kept] / p[kept]
    return u[:, index], vt[index].T * torch.from_numpy(weight).to(x.dtype)


def atomic_probabilities(s: npt.NDArray[np.float64], rank: int) -> npt.NDArray[np.float64]:
    """Return the probability of sampling each singular direction (Wang et al. 2018, Algorithm 1).

    ``s`` holds the singular values in descending order, and ``rank`` is in [1, len(s)]. The probabilities are proportional to
    ``s``, capped at one. They sum to ``rank``, or to the number of non-zero singular values if that is smaller.
    """
    p = np.zeros_like(s)
    tails = np.cumsum(s[::-1])[::-1]
    for i in range(rank):
        if s[i] <= 0.0:
            break
        if s[i] * (rank - i) <= tails[i]:
            p[i:] = np.minimum(1.0, s[i:] / tails[i] * (rank - i))
            break
        p[i] = 1.0
    return p


def subspace_iteration(x: Tensor, rank: int, iterations: int, rng: np.random.Generator) -> tuple[Tensor, Tensor]:
    """Return low-rank factors P and Q of a matrix by power iteration from a random start (PowerSGD, Vogels et al. 2019).

    Notes
    -----
    Let X be n x c with c <= n (else transpose it), r the rank, and A = X^T X. The start Omega is an orthonormalised Gaussian
    c x r matrix, so uniformly distributed. P is an orthonormal basis of the range of X Omega, and Q = X^T P. Then
    ||X - P Q^T||^2 = ||X||^2 - ||P^T X||^2, and the captured energy is

        ||P^T X||^2 = tr((Omega^T A Omega)^-1 Omega^T A^2 Omega) >= tr(Omega^T A Omega),

    because I >= Omega Omega^T gives Omega^T A^2 Omega >= (Omega^T A Omega)^2 (where X Omega has a smaller rank, take the
    limit). E[Omega Omega^T] = (r / c) I, so the expectation of the right side is (r / c) tr A: E||X - P Q^T||^2 <= (1 - r /
    min(n, c)) ||X||^2.

    Another iteration starts from an orthonormal basis W of the range of Q = X^T P. The inequality with X^T in place of X and
    P in place of Omega says ||X W||^2 >= ||X^T P||^2, the energy captured before; with X and W it says that the new P
    captures at least ||X W||^2. So no iteration loses what an earlier one had.
    """
    if x.shape[0] < x.shape[1]:
        left, right = subspace_iteration(x.T, rank, iterations, rng)
        scaled, mixing = torch.linalg.qr(right)  # P Q^T = left right^T, transposed: right left^T = scaled (left mixing^T)^T
        return scaled, left @ mixing.T
    start = torch.from_numpy(rng.standard_normal((x.shape[1], rank))).to(x.dtype)
    for _ in range(iterations):
        basis = torch.linalg.qr(start)[0]
        p = torch.linalg.qr(x @ basis)[0]
        start = x.T @ p
    return p, start


Method = Literal["svd", "atomo", "power"]

_METHODS: tuple[Method, ...] = get_args(Method)

_STACKED = 2**22  # entries of the factors that `accumulate` stacks at a time: 16 MB of float32


@dataclass(frozen=True)
class LowRank(ShapeAware):
    """Compress each matrix to a rank-r product P Q^T, and send the two factors.

    Parameters
    ----------
    rank : int
        r, in [1, min(n, c)] for every array, read as a matrix of its first dimension n by all others c.
    method : {"svd", "atomo", "power"}
        The r largest singular directions (k-PCA, section 3), r directions at random without bias (Wang et al. 2018), or a
        random subspace refined by ``iterations`` (Vogels et al. 2019), which is far cheaper than an SVD.
    iterations : int
        Power iterations, in [1, 255].

    Notes
    -----
    Mods and strategies require ``granularity="array"``, because a flattened model has no matrices. `Packing` sends the other
    arrays uncompressed, unless `ByShape` names a compressor for them. With q = min(n, c),

    - svd: delta = r/q for every X (`truncated_svd`);
    - power: delta = r/q in expectation over the start, which each client draws for itself (`subspace_iteration`). Vogels et al.
      average the factors within an iteration, where a Byzantine client could poison them before any norm is checked. Here only
      the products P Q^T of accepted clients are averaged, and nothing is kept between rounds;
    - atomo: unbiased, omega = q/r - 1, delta = 2 - q/r where positive, in expectation (`atomic_sample`).

    All-zero rows and columns are excluded from the factorisation and stay exactly zero. Other zeros are not preserved.

    Wire: the header is u16 r, u8 method (svd 0, atomo 1, power 2) and u8 iterations. The body is P (n x r) and Q (c x r), row
    by row, in the model's dtype: (n + c) r entries.

    Q(x) embeds the norm of x. The decoder enforces the configured parameters, finite factors, P with orthonormal columns to the
    dtype's rounding, and entries that do not overflow. Each method can output any matrix of rank r or less. Norms come from the
    Gram matrices of both factors, so no P can falsify them.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp import LowRank
    >>> Q, x = LowRank(rank=1), torch.tensor([[1.0, 2.0, 3.0], [2.0, 4.0, 6.0]])
    >>> torch.allclose(Q.decompress(Q.compress(x)), x)
    True
    """

    rank: int
    method: Method = "svd"
    iterations: int = 1

    name: ClassVar[str] = "low-rank"
    version: ClassVar[int] = 2
    header: ClassVar[str] = "<HBB"
    wants_matrices: ClassVar[bool] = True
    exact_decode = True

    def __post_init__(self) -> None:
        require(isinstance(self.rank, int) and 1 <= self.rank < 2**16, "rank", self.rank, "an integer in [1, 2**16)")
        require(self.method in _METHODS, "method", self.method, f"one of {', '.join(_METHODS)}")
        count = self.iterations
        require(isinstance(count, int) and 1 <= count <= 255, "iterations", count, "an integer in [1, 255]")

    @property
    def randomized(self) -> bool:  # type: ignore[override]
        """Whether compression needs a random generator, as every method except "svd" does."""
        return self.method != "svd"

    @property
    def projects(self) -> bool:  # type: ignore[override]
        """Whether Q(X) is the orthogonal projection P P^T X, as it is for "svd" and "power"."""
        return self.method != "atomo"

    @property
    def unbiased(self) -> bool:
        """Whether E[Q(X)] = X, which holds only for "atomo"."""
        return self.method == "atomo"

    @classmethod
    def from_scalars(cls, scalars: Scalars) -> LowRank:
        """Reconstruct the compressor from the rank, method and iteration count in a header."""
        rank, method, iterations = map(int, scalars)
        if method >= len(_METHODS):
            raise WireError(f"method must be below {len(_METHODS)}, got {method}")
        return cls(rank, _METHODS[method], iterations)

    # -- mathematics ------------------------------------------------------------------------------------------------------

    def delta(self, d: int) -> float | None:
        """Return the contraction factor for a flat vector, treated as a d x 1 matrix."""
        return self.delta_of((d,))

    def delta_of(self, shape: Sequence[int]) -> float | None:
        """Return the contraction factor r/q (rank over shorter side), or 2 - q/r for method "atomo". None unless positive."""
        share = min(1.0, self.rank / min(_sides(shape)))
        if self.method != "atomo":
            return share
        return 2 - 1 / share if share > 0.5 else None

    def omega_of(self, shape: Sequence[int]) -> float | None:
        """Return the variance factor q / rank - 1 for "atomo", with q the matrix's shorter side; None for the other methods."""
        return max(0.0, min(_sides(shape)) / self.rank - 1) if self.unbiased else None

    def check_shape(self, shape: Sequence[int]) -> None:
        """Raise ValueError if the rank exceeds the matrix's shorter side."""
        smaller = min(_sides(shape))
        require(
            self.rank <= smaller, "rank", self.rank, f"in [1, {smaller}], the smaller side of an array of shape {tuple(shape)}"
        )

    # -- packing ----------------------------------------------------------------------------------------------------------

    def body_size_of(self, shape: Sequence[int], dtype: torch.dtype) -> int:
        """Return the bytes of both factors: (rows + columns) * rank entries."""
        return sum(_sides(shape)) * self.rank * dtype.itemsize

    def check(self, payload: Payload) -> None:
        """Validate the header and the factors. Both must be finite, and P must have orthonormal columns."""
        wanted = (self.rank, _METHODS.index(self.method), self.iterations)
        if payload.scalars != wanted:
            raise WireError(f"(rank, method, iterations) must be {wanted}, as configured, got {payload.scalars}")
        if len(payload.body) != self.body_size_of(payload.shape, payload.dtype):
            raise WireError("factors must have exactly their length")
        p, q = (factor.double() for factor in self._factors(payload))
        if not bool(torch.isfinite(p).all() and torch.isfinite(q).all()):
            raise WireError("a factor has NaN or inf")
        # Rounding to the dtype moves an inner product of unit vectors by eps; the factorisation adds a few of its own.
        slack = 2 * torch.finfo(payload.dtype).eps + 64 * torch.finfo(working_dtype(payload.dtype)).eps
        if float((p.T @ p - torch.eye(self.rank, dtype=torch.float64, device="cpu")).abs().max()) > slack:
            raise WireError("the first factor must have orthonormal columns")
        with np.errstate(over="ignore"):
            finite = bool(torch.isfinite(self.decode(payload)).all()) and math.isfinite(self.norm(payload))
        if not finite:
            raise WireError(f"an entry overflows {payload.dtype}, or the norm does")

    def encode_array(self, array: Tensor, rng: np.random.Generator | None) -> tuple[Scalars, bytes]:
        """Factorise the array as P Q^T, and serialise both factors."""
        header = (self.rank, _METHODS.index(self.method), self.iterations)
        x = array.reshape(_sides(array.shape)).to(working_dtype(array.dtype))
        peak = float(x.abs().max()) or 1.0
        x = x / peak  # so that no square overflows or vanishes
        p, q = live_factors(x, self.rank, lambda live, rank: self._factored(live, rank, rng))
        largest = torch.finfo(array.dtype).max
        return header, values_to_bytes(torch.cat([p, (q * peak).clamp(-largest, largest)]).to(array.dtype).reshape(-1))

    def _factored(self, x: Tensor, rank: int, rng: np.random.Generator | None) -> tuple[Tensor, Tensor]:
        if self.method == "svd":
            return truncated_svd(x, rank)
        if self.method == "atomo":
            return atomic_sample(x, rank, cast(np.random.Generator, rng))
        return subspace_iteration(x, rank, self.iterations, cast(np.random.Generator, rng))

    def decode(self, payload: Payload) -> Tensor:
        """Return the product P Q^T of the factors, flattened."""
        return _product(*self._factors(payload))

    def reader(self, payload: Payload) -> Reader | None:
        """Return a function that decodes a coordinate range from only the overlapping rows of P Q^T; None for a non-matrix."""
        if not is_matrix(payload.shape):
            return None
        p, q = self._factors(payload)
        return aligned(lambda start, stop: as_numpy(_product(p[start // len(q) : stop // len(q)], q)), len(q), payload.size)

    def _factors(self, payload: Payload) -> tuple[Tensor, Tensor]:
        """Return the factors P and Q of the decoded matrix P Q^T, shapes (rows, rank) and (columns, rank)."""
        rows = values_from_bytes(payload.body, payload.dtype).reshape(-1, self.rank)  # (n + c, r)
        n, c = _sides(payload.shape)
        return rows[:n], rows[n : n + c]

    # -- the server's queries ---------------------------------------------------------------------------------------------

    def norm(self, payload: Payload, order: float = 2) -> float:
        """Return the entrywise norm of the decoded matrix. The l2 norm is computed from the factors alone."""
        if order != 2:
            return super().norm(payload, order)
        p, q = (factor.double() for factor in self._factors(payload))
        q, peak = in_units(q)
        return peak * math.sqrt(max(0.0, float(((p.T @ p) * (q.T @ q)).sum())))

    def norm_bounds(self, payload: Payload, order: float = 2) -> tuple[float, float]:
        """Return lower and upper bounds on the entrywise norm of the uncompressed matrix X, derived from the factors.

        - svd: the dropped singular values are at most the smallest transmitted one.
        - power: only ||X|| >= ||P^T X|| is known.
        - atomo: the transmitted singular values always sum to X's nuclear norm N, because the total of those with sampling
          probability below one is split equally among the ones drawn. ||X|| lies between N / sqrt(X's shorter side) and N.
        """
        smaller, root = min(_sides(payload.shape)), math.sqrt(payload.size)
        low, high = self.norm(payload, 2), math.inf
        if self.method != "power":
            q = self._factors(payload)[1].double()
            sent = torch.linalg.svdvals(q)
            if self.method == "svd":
                high = math.hypot(low, math.sqrt(smaller - self.rank) * float(sent.min()))
            else:
                high = float(sent.sum())
                low = high / math.sqrt(smaller)
        return {1: (low, high * root), 2: (low, high), math.inf: (low / root, high)}[order]

    def accumulate(self, out: Tensor, payloads: Sequence[Payload], weights: Sequence[float]) -> None:
        """Add the payloads' weighted sum to ``out``. Their factors are stacked, so a batch takes one matrix product."""
        if not payloads:
            return
        shape = payloads[0].shape
        group = max(1, _STACKED // (sum(_sides(shape)) * self.rank))
        for start in range(0, len(payloads), group):
            factors = [self._factors(p) for p in payloads[start : start + group]]
            left = torch.cat([p.to(out.dtype) for p, _ in factors], dim=1)  # (n, group * r)
            right = [q.to(out.dtype) * w for (_, q), w in zip(factors, weights[start : start + group], strict=True)]
            out.view(_sides(shape)).addmm_(left, torch.cat(right, dim=1).T)


def _product(p: Tensor, q: Tensor) -> Tensor:
    """Return P Q^T, flattened, in the factors' dtype. Rank-one terms are added in a fixed order, which BLAS would not keep."""
    work = working_dtype(p.dtype)
    columns, rows = p.to(work).T.contiguous()[:, :, None], q.to(work).T.contiguous()  # (r, n, 1) and (r, c)
    x = columns[0] * rows[0]
    for column, row in zip(columns[1:], rows[1:], strict=True):
        x.add_(column * row)
    return x.to(p.dtype).reshape(-1)


def _sides(shape: Sequence[int]) -> tuple[int, int]:
    """Return (rows, columns) of an array viewed as a matrix: its first dimension, and the product of the others."""
    return (shape[0], math.prod(shape[1:])) if shape else (1, 1)
