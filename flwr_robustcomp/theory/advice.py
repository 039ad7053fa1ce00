"""Advice from the convergence theorems on the compressor and the trim, with the bytes of each choice."""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import torch

from flwr_robustcomp.compressors import Arraywise, Compressor, Drive, Eden
from flwr_robustcomp.compressors.payload import Adversary
from flwr_robustcomp.errors import require
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.theory.catalogue import CATALOGUE
from flwr_robustcomp.theory.conditions import Theorem, allowed_trims, largest_byzantine
from flwr_robustcomp.theory.coverage import Coverage, cover, deciding_form
from flwr_robustcomp.theory.lag import lag_factor


@dataclass(frozen=True)
class Cost:
    """The bytes that one round transfers in one direction, summed over all nodes.

    Attributes
    ----------
    packed, dense : int
        Bytes of array data with and without compression. ``packed`` is an upper bound, provided that all arrays are compressed.
    bits : float
        Compressed bits per coordinate.
    """

    packed: int
    dense: int
    bits: float

    @property
    def ratio(self) -> float:
        """The compression ratio: uncompressed bytes over compressed bytes."""
        return self.dense / self.packed

    @property
    def worth_sending(self) -> int:
        """The most rounds a node can miss and still catch up more cheaply by compressed differences than by the dense model."""
        return (self.dense - 1) // self.packed


@dataclass(frozen=True)
class Traffic:
    """The bytes that one round transfers in both directions, summed over all nodes.

    Attributes
    ----------
    up, down : Cost
        The bytes of the nodes' updates, and of the model sent for training. Evaluation, not counted, sends the model again.
    """

    up: Cost
    down: Cost

    @property
    def packed(self) -> int:
        """The bytes of uplink and downlink together, after compression."""
        return self.up.packed + self.down.packed

    @property
    def ratio(self) -> float:
        """The compression ratio against dense FedAvg, over both directions together."""
        return (self.up.dense + self.down.dense) / self.packed


def uplink(compressor: Compressor, nodes: int, shape: Sequence[int], dtype: torch.dtype = torch.float32) -> Cost:
    """Return the bytes of one compressed update from each of ``nodes`` nodes."""
    compressor.check_shape(shape)
    d = math.prod(shape)
    size = compressor.quantised_size if isinstance(compressor, Arraywise) else compressor.body_size_of
    each = struct.calcsize(compressor.header) + size(shape, dtype)
    return Cost(nodes * each, nodes * d * dtype.itemsize, 8 * each / d)


def downlink(compressor: Compressor | None, nodes: int, shape: Sequence[int], dtype: torch.dtype = torch.float32) -> Cost:
    """Return the bytes of sending a model or model difference to ``nodes`` nodes; uncompressed if ``compressor`` is None."""
    if compressor is not None:
        return uplink(compressor, nodes, shape, dtype)
    dense = nodes * math.prod(shape) * dtype.itemsize
    return Cost(dense, dense, 8 * dtype.itemsize)


def traffic(
    up: Compressor, down: Compressor | None, nodes: int, shape: Sequence[int], dtype: torch.dtype = torch.float32
) -> Traffic:
    """Return the bytes of one round in both directions; ``down=None`` means a dense model."""
    return Traffic(uplink(up, nodes, shape, dtype), downlink(down, nodes, shape, dtype))


Remedy = Literal["error feedback", "unbiased compressor"]
"""Advice for a biased compressor: what to switch to, so that adding nodes lowers the aggregate's compression error."""

_LARGEST_DIMENSION = 10**8
_MAX_NODES = 10**9


@dataclass(frozen=True)
class Down:
    """A round's traffic for three kinds of downlink: the dense model, the compressed model, and compressed differences.

    Attributes
    ----------
    replica : Compressor
        The compressor for model differences, which nodes add to their copy of the model.
    model : Compressor
        The compressor for the whole model.
    dense, quantised, shared : Traffic
        A float32 round's bytes in both directions, if nodes get the dense model, the compressed one, or differences.
    lags : tuple of (float or None, float or None)
        How many model steps the nodes' copy can lag behind; None if unbounded. The first bound uses the guaranteed
        contraction factor of ``replica``, and the second the factor measured on a Gaussian vector.
    """

    replica: Compressor
    model: Compressor
    dense: Traffic
    quantised: Traffic
    shared: Traffic
    lags: tuple[float | None, float | None]


@dataclass(frozen=True)
class Advice:
    """The result of `advise`: whether the convergence theorems cover a configuration, its traffic, and other compressors.

    Attributes
    ----------
    compressor, nodes, byzantine, trim, dimension, error_feedback
        The configuration, as passed to `advise`.
    guaranteed : float or None
        The compressor's guaranteed contraction factor delta at this dimension; None if it has none.
    typical : float
        Its delta as measured on one Gaussian vector.
    coverages : tuple of Coverage
        Whether the paper's Theorems 1 and 2 apply, and the delta that each requires.
    most_byzantine : tuple of (int or None, int or None)
        For the guaranteed and the typical delta: the most Byzantine nodes tolerated if as many nodes are trimmed, without error
        feedback. None if the theorem fails even without any.
    trims : tuple of (range, range)
        For the same two deltas: the trim counts at which convergence is proved for this configuration, without error feedback.
    remedy : {"error feedback", "unbiased compressor"} or None
        The change needed for more nodes to lower the error; None if they already do.
    alternatives : tuple of (Compressor, bool, bool)
        Example compressors, as (compressor, covered by Theorem 1, covered by Theorem 2) at their guaranteed delta.
    down : Down
        The traffic of a round with each kind of downlink.
    """

    compressor: Compressor
    nodes: int
    byzantine: int
    trim: int
    dimension: int
    error_feedback: bool
    guaranteed: float | None
    typical: float
    coverages: tuple[Coverage, Coverage]
    most_byzantine: tuple[int | None, int | None]
    trims: tuple[range, range]
    remedy: Remedy | None
    alternatives: tuple[tuple[Compressor, bool, bool], ...]
    down: Down


def advise(
    compressor: Compressor,
    *,
    nodes: int,
    byzantine: int,
    trim: int | None = None,
    dimension: int = 1000,
    error_feedback: bool = False,
    adversary: Adversary = "arbitrary",
    replica: Compressor | None = None,
    model: Compressor | None = None,
) -> Advice:
    """Check whether the paper's convergence Theorems 1 and 2 cover a configuration, and compute its traffic.

    Parameters
    ----------
    compressor : Compressor
        The uplink compressor Q.
    nodes, byzantine : int
        The number of nodes m, at most 10^9, and of Byzantine nodes, alpha m.
    trim : int, optional
        The number of trimmed nodes, beta m; by default ``byzantine``, the smallest that any theorem covers.
    dimension : int
        The number of coordinates d, at most 10^8.
    error_feedback : bool
        Whether clients keep residuals.
    adversary : {"restricted", "arbitrary"}
        Whether Byzantine nodes must compress honestly, or may send any payload.
    replica, model : Compressor, optional
        Downlink compressors: for model differences (default `Drive`), and for the model itself (default 4-bit `Eden`).

    Raises
    ------
    ConfigurationError
        For a value out of range.
    """
    require(nodes >= 1, "nodes", nodes, "at least 1")
    require(nodes <= _MAX_NODES, "nodes", nodes, f"at most {_MAX_NODES:,}")
    require(0 <= 2 * byzantine < nodes, "byzantine", byzantine, f"in [0, nodes/2 = {nodes / 2:g})")
    trim = byzantine if trim is None else trim
    allowed = f"in [byzantine = {byzantine}, nodes/2 = {nodes / 2:g}): no theorem covers a trim of fewer than are Byzantine"
    require(byzantine <= trim and 2 * trim < nodes, "trim", trim, allowed)
    require(1 <= dimension <= _LARGEST_DIMENSION, "dimension", dimension, "in [1, 10**8]")
    compressor.check_shape((dimension,))
    guaranteed, typical = compressor.delta_of((dimension,)), gaussian_delta(compressor, dimension)

    def check(other: Compressor, theorem: Theorem) -> Coverage:
        delta = other.delta_of((dimension,))
        counts = {"nodes": nodes, "byzantine": byzantine, "trim": trim}
        return cover(other, delta, **counts, theorem=theorem, adversary=adversary, error_feedback=error_feedback)

    deltas = (guaranteed, typical)
    asked = tuple(zip(deltas, (deciding_form(compressor), deciding_form(compressor, measured=True)), strict=True))
    first, second = (largest_byzantine(delta, nodes, form=form) for delta, form in asked)
    low, high = (allowed_trims(delta, nodes, byzantine, form=form) for delta, form in asked)
    shown = [other for entry in CATALOGUE.values() if not entry.matrix for other in entry.configurations]
    return Advice(
        compressor,
        nodes,
        byzantine,
        trim,
        dimension,
        error_feedback,
        guaranteed,
        typical,
        (check(compressor, 1), check(compressor, 2)),
        (first, second),
        (low, high),
        None if error_feedback else _remedy(compressor, deltas, nodes, byzantine, trim),
        tuple((other, check(other, 1).covered, check(other, 2).covered) for other in shown),
        _down(
            compressor,
            Drive() if replica is None else replica,
            Eden(bits=4) if model is None else model,
            nodes,
            dimension,
        ),
    )


def _remedy(compressor: Compressor, deltas: tuple[float | None, float], nodes: int, byzantine: int, trim: int) -> Remedy | None:
    """Return the recommended cure for a compressor's bias; None if the compressor is unbiased or lossless.

    Bias leaves an error that more nodes do not lower (the paper's equation 5). The cure is error feedback if that provably
    converges for these node counts at either of ``deltas``, the guaranteed and the typical contraction factor. Otherwise it is
    an unbiased compressor, which needs no state.
    """
    if compressor.unbiased or deltas[0] == 1:
        return None
    coverage = cover(compressor, deltas[0], nodes=nodes, byzantine=byzantine, trim=trim, theorem=2, error_feedback=True)
    return "error feedback" if coverage.covered or coverage.would_be(deltas[1]) else "unbiased compressor"


def _down(up: Compressor, replica: Compressor, model: Compressor, nodes: int, dimension: int) -> Down:
    dense, quantised, shared = (traffic(up, down, nodes, (dimension,)) for down in (None, model, replica))
    deltas = (replica.delta_of((dimension,)), gaussian_delta(replica, dimension))
    # A delta of zero or less is no contraction: the compression error may grow from round to round.
    guaranteed, typical = (None if delta is None or delta <= 0 else lag_factor(min(delta, 1.0)) for delta in deltas)
    return Down(replica, model, dense, quantised, shared, (guaranteed, typical))


def gaussian_delta(compressor: Compressor, dimension: int, seed: int = 0) -> float:
    """Return the contraction factor 1 - ||Q(x) - x||^2 / ||x||^2 of a compressor Q on one standard normal float32 vector x."""
    rng = generator(seed, "typical vector")
    x = torch.from_numpy(rng.standard_normal(dimension, dtype="float32"))
    return compressor.measured_delta(x, rng)
