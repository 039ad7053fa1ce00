"""Strategies that keep a vector per node, such as its momentum, and aggregate these instead of the updates."""

from __future__ import annotations

import math
import tempfile
from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, ClassVar, Literal, TypeVar, cast, get_args

import torch
from flwr.app import RecordDict
from torch import Tensor

from flwr_robustcomp._internal.numbers import is_number
from flwr_robustcomp.compressors import Identity, Payload
from flwr_robustcomp.compressors.coding.values import is_finite, values_in_bytes
from flwr_robustcomp.compressors.packing.packing import decompress_spans
from flwr_robustcomp.defence.budget import check_rule_fits_packing
from flwr_robustcomp.defence.default import VectorKind
from flwr_robustcomp.defence.round import Outcome, Round, SkippedRound
from flwr_robustcomp.defence.server_step import check_vectors
from flwr_robustcomp.defence.sums import as_dense
from flwr_robustcomp.defence.update import Update
from flwr_robustcomp.errors import require
from flwr_robustcomp.strategies.replies.validation import mapped
from flwr_robustcomp.strategies.robust_compressed import RobustCompressed
from flwr_robustcomp.wire.ef21 import halved
from flwr_robustcomp.wire.flower import LOG


class VectorMemory:
    """Stores vectors in memory, or in memory-mapped files if together they would exceed ``limit`` gigabytes.

    If a file cannot be written, the vector stays in memory and a warning is logged.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.strategies.research.node_vectors import VectorMemory
    >>> memory = VectorMemory(limit=1e-9)  # one byte
    >>> memory.expect(2, 12, "vectors")
    >>> memory.put(torch.ones(3))
    tensor([1., 1., 1.])
    """

    def __init__(self, limit: float | None) -> None:
        require(limit is None or (is_number(limit) and limit >= 0), "memory_limit", limit, "gigabytes from 0, or None")
        self.limit = math.inf if limit is None else limit * 1e9
        self._on_disk: bool | None = None

    def expect(self, count: int, size: int, what: str) -> None:
        """Choose memory or disk for ``count`` vectors of ``size`` bytes each, and log any change under the label ``what``."""
        on_disk = count * size > self.limit
        if on_disk != self._on_disk:
            place = f"in temporary files under {tempfile.gettempdir()}" if on_disk else "in memory"
            LOG.info("%s, old and new: %.3g GB %s", what, count * size / 1e9, place)
        self._on_disk = on_disk

    def put(self, vector: Tensor) -> Tensor:
        """Return ``vector``, shape (d,), or a memory-mapped copy if the memory limit requires it. Do not modify the result."""
        if not self._on_disk:
            return vector
        try:
            return mapped([values_in_bytes(vector)]).view(vector.dtype)
        except OSError as error:
            LOG.warning("the vectors of nodes stay in memory, whatever memory_limit says: %s", error)
            self.limit = math.inf
            self._on_disk = False
            return vector


_T = TypeVar("_T")

Precision = Literal["full", "half"]
"""Storage precision of per-node vectors: working precision, or bfloat16."""


class NodeVectors(RobustCompressed):
    """Base class of strategies that keep one vector per node, update it from each reply, and aggregate these vectors.

    Subclasses, such as `NodeMomentum` and `ByzEF21`, implement `changed`. Checkpoints include the vectors.

    Parameters
    ----------
    most_absent : int
        Number of absent nodes whose vectors are kept; the longest absent are evicted first.
    memory_limit : float or None
        Gigabytes of per-node vectors above which they move to temporary files.
    precision : {"full", "half"}
        "half" stores per-node vectors in bfloat16.
    **options
        Those of `RobustCompressed`.

    Notes
    -----
    During a round the server holds the old and the new dense vectors; the first round logs their size and location
    (`VectorMemory`). The Gram matrix for the filters is computed a few vectors at a time. Checkpoints are built in memory.
    """

    _vector_kind: VectorKind = "dense vectors"
    absent_vote: bool = False
    """Whether the stored vectors of nodes that are absent from a round are filtered and aggregated too."""

    what: ClassVar[str] = "vector"
    """What the per-node vector is called, such as "momentum"; used in messages, and in checkpoint keys to tell kinds apart."""

    def __init__(
        self, *, most_absent: int, memory_limit: float | None = None, precision: Precision = "full", **options: Any
    ) -> None:
        require(isinstance(most_absent, int) and most_absent >= 0, "most_absent", most_absent, "an integer from 0")
        require(precision in get_args(Precision), "precision", precision, f"one of {', '.join(get_args(Precision))}")
        super().__init__(**options)
        self.most_absent = most_absent
        self.vector_memory = VectorMemory(memory_limit)
        self.precision = precision

    @abstractmethod
    def changed(self, vector: Tensor | None, update: Update, round_: Round) -> Tensor:
        """Return a node's stored vector (such as its momentum) after ``update``, shape (d,), in working precision.

        ``vector`` is the previous one, read-only and in the storage ``precision``, or None. ``round_.spans`` holds the
        compressors that decode the update.
        """

    def shown(self, round_: Round, vectors: Mapping[int, Tensor]) -> Round:
        """Return a copy of the round in which each node's update is replaced by its stored vector, such as its momentum."""
        return as_sent(round_, vectors)

    @classmethod
    def vectors_in(cls, state: Mapping[str, Tensor]) -> dict[int, Tensor]:
        """Return the per-node vectors in ``state`` by node id, the most recent participants last."""
        return {int(number): vector for number, vector in cls._divided(state)[0].items()}

    def check_carried(self, state: Mapping[str, Tensor], d: int | None = None, dtype: torch.dtype | None = None) -> None:
        """Raise `ConfigurationError` unless ``state`` holds only valid per-node vectors and server optimiser state."""
        vectors, others = self._divided(state)
        for number in vectors:
            require(number.isascii() and number.isdecimal(), f"the node of a {self.what}", number, "a node id")
        kept = dtype if dtype is None else self._kept(dtype)
        check_vectors(f"the {self.what} of", {f"node {number}": vector for number, vector in vectors.items()}, d, kept)
        super().check_carried(others, d, dtype)

    def aggregate(self, round_: Round, state: Mapping[str, Tensor]) -> Outcome:
        """Fold each update into its node's stored vector (such as a momentum); then filter and average those vectors."""
        before = {node: vector for node, vector in self.vectors_in(state).items() if node not in self.history.nodes.exclusion}
        after = {}
        self._expect(
            len({*before, *round_.nodes}) + len(round_), round_.layout.dim * self._kept(round_.layout.working_dtype).itemsize
        )
        for update in round_.updates:
            vector = self.changed(before.pop(update.node_id, None), update, round_)
            after[update.node_id] = self.vector_memory.put(halved(vector) if self.precision == "half" else vector)
        held = {**dict(list(before.items())[max(0, len(before) - self.most_absent) :]), **after}
        seen = self.shown(round_, held if self.absent_vote else after)

        def present(values: Mapping[int, _T]) -> dict[int, _T]:
            return {node: value for node, value in values.items() if node in after}

        try:
            outcome = super().aggregate(seen, self._divided(state)[1])
        except SkippedRound as skipped:
            raise SkippedRound(
                str(skipped), norms=present(skipped.norms), trimmed=present(skipped.trimmed), filtered=present(skipped.filtered)
            ) from skipped
        step = outcome.step
        return replace(
            outcome,
            # A `PackedSum` is read by the round's own compressors, which know nothing of these payloads.
            step=as_dense(step),
            weights=list(present(dict(zip(seen.nodes, outcome.weights, strict=True))).values()),
            norms=present(outcome.norms),
            survived=present(outcome.survived),
            filtered=present(outcome.filtered),
            state={**outcome.state, **self._named(held)},
        )

    def restore(self, state: RecordDict) -> None:
        """Restore the result of `state`, and move the vectors to disk if they exceed ``memory_limit``."""
        super().restore(state)
        vectors, others = self._divided(self.carried)
        if vectors:
            self._expect(2 * len(vectors), max(vector.nbytes for vector in vectors.values()))
            self.carried = others | self._named({node: self.vector_memory.put(vector) for node, vector in vectors.items()})

    def _copy_carried(self) -> dict[str, Tensor]:
        """Return a copy of the strategy's state for a round to modify. Per-node vectors are read-only, and so not copied."""
        vectors, others = self._divided(self.carried)
        return {name: vector.clone() for name, vector in others.items()} | self._named(vectors)

    def _named(self, vectors: Mapping[_T, Tensor]) -> dict[str, Tensor]:
        return {f"{self.what} {node}": vector for node, vector in vectors.items()}

    def _kept(self, dtype: torch.dtype) -> torch.dtype:
        """Return the dtype in which per-node vectors are stored, given the ``dtype`` in which they are computed."""
        return torch.bfloat16 if self.precision == "half" else dtype

    def _expect(self, count: int, size: int) -> None:
        self.vector_memory.expect(count, size, f"{type(self).__name__}: the {self.what} of each node")

    @classmethod
    def _divided(cls, state: Mapping[str, Tensor]) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Split ``state`` into the per-node vectors, keyed by node id as a string, and the remaining entries."""
        prefix = f"{cls.what} "
        vectors = {name.removeprefix(prefix): vector for name, vector in state.items() if name.startswith(prefix)}
        return vectors, {name: vector for name, vector in state.items() if not name.startswith(prefix)}


def as_sent(round_: Round, vectors: Mapping[int, Tensor]) -> Round:
    """Return a copy of the round with ``vectors`` as the nodes' uncompressed updates."""
    dense, sent, updates = Identity(), {update.node_id: update for update in round_.updates}, []
    for node, vector in sorted(vectors.items()):
        require(is_finite(vector), f"the vector of node {node}", "NaN or inf", "finite")
        payloads = tuple(_uncopied(vector[span.start : span.stop]) for span in round_.spans)
        if node in sent:
            updates.append(replace(sent[node], payloads=payloads, reported_norm=None))
        else:
            updates.append(Update(None, node, payloads, {}, None, {}))
    spans = [replace(span, compressor=dense) for span in round_.spans]
    return replace(round_, spans=spans, updates=updates, known_norms={})


def _uncopied(x: Tensor) -> Payload:
    """Wrap a vector as an `Identity` payload without copying it."""
    return Payload(tuple(x.shape), x.dtype, (), cast("bytes", values_in_bytes(x)))


class NodeMomentum(NodeVectors):
    """Filter and average per-node momenta h_i <- beta h_i + (1 - beta) Q(x_i), kept on the server, instead of the updates.

    Parameters
    ----------
    beta : float
        In [0, 1). With 0 a momentum is the node's last update; without ``most_absent`` that is `RobustCompressed`.
    most_absent : int
        How many absent nodes still add their last momentum.
    **options
        Those of `RobustCompressed`, which does the rest.

    Notes
    -----
    Designed for ``RandomK(unbiased=True, shared=True)``. A shared mask adds no heterogeneity: equal updates give equal bytes.
    The momentum averages over the masks of about 1 / (1 - beta) rounds. With a robust filter, the mean squared gradient falls
    to a floor set by the nodes' dissimilarity (Gupta et al. 2025, "Reconciling Communication Compression and
    Byzantine-Robustness in Distributed Learning"). `theory.RoSDHB` gives the floor and the step sizes. Nodes keep no state.

    *Cost.* The server keeps one dense vector per node, also in checkpoints, and a round briefly needs up to twice that. Beyond
    ``memory_limit`` they move to temporary files. ``precision="half"`` takes 2 bytes per number, with a relative error of up to
    about 1/256 / (1 - beta): 4 % with ``beta=0.9``, and too much with 0.99.

    *Absent nodes.* By default a node that missed the last round restarts from zero, so memory is bounded by one round's nodes.
    But a small sample can be largely Byzantine by chance (`theory.DeMoA`). With ``most_absent``, the last momenta of
    absent nodes are aggregated too, and a fractional ``trim`` applies to all momenta. That is delayed momentum aggregation
    (Otsuka, Takezawa and Yamada 2026); its step size scales with the participation rate (`theory.DeMoA`). It is off by default,
    because stale momenta can cost accuracy. If you turn it on:

    - Use a small ``beta``, or 0: a momentum averages about 1 / (1 - beta) of its node's rare participations.
    - Momenta have no age limit. The oldest is dropped only when more than ``most_absent`` nodes are absent.

    Examples
    --------
    >>> from flwr_robustcomp import RandomK
    >>> from flwr_robustcomp.strategies import NodeMomentum
    >>> NodeMomentum(compressor=RandomK(ratio=0.1, unbiased=True, shared=True), trim=0.2, beta=0.9).beta
    0.9
    """

    what: ClassVar[str] = "momentum"

    def __init__(self, *, beta: float = 0.9, most_absent: int = 0, **options: Any) -> None:
        require(0 <= beta < 1, "beta", beta, "in [0, 1)")
        super().__init__(most_absent=most_absent, **options)
        one_mask = all(getattr(compressor, "shared", False) for compressor in self.packing.compressors if compressor.sparse)
        kept = most_absent > 0 or self.fraction_train == 1
        # A momentum of few updates is as sparse as they are. With a mask for all nodes, zeros are at least at the same places.
        check_rule_fits_packing(self.rule, self.packing, self.trim, dense=beta > 0 and one_mask and kept)
        self.beta = beta
        self.absent_vote = most_absent > 0
        allowed = "equal unless most_absent is 0, because absent nodes report no size: declare sizes in a roster"
        require(not self.absent_vote or self.weighting == "equal", "weighting", self.weighting, allowed)

    def summary(self) -> None:
        """Log the configuration."""
        LOG.info("\t├──> NodeMomentum: beta %g, votes of absent nodes: %d at most", self.beta, self.most_absent)
        super().summary()

    def changed(self, vector: Tensor | None, update: Update, round_: Round) -> Tensor:
        """Return a node's new momentum, beta ``vector`` + (1 - beta) ``update``; a ``vector`` of None counts as zero."""
        momentum = decompress_spans(update.payloads, round_.spans, round_.layout.working_dtype).mul_(1 - self.beta)
        return momentum if vector is None else momentum.add_(vector, alpha=self.beta)
