"""Partitions of a training set among nodes: flwr-datasets' partitioners, log-normal sizes and rare classes."""

from __future__ import annotations

import importlib
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.errors import ConfigurationError, require, require_one_of
from flwr_robustcomp.randomness import generator

_Integers = npt.NDArray[np.int64]


@dataclass(frozen=True, kw_only=True)
class PartitionSpec:
    """Settings for partitioning a training set among nodes.

    Attributes
    ----------
    name : str
        Each node gets an equal random share ("iid"), its own mix of labels ("dirichlet"), shards sorted by label ("shards"),
        a given number of examples ("sizes"), or a share of random size ("log-normal"). With "rare-classes", the first nodes
        get the rare classes, and the other nodes get the rest. No node may be left empty.
    alpha : float
        For "dirichlet": the concentration, positive. Smaller values give a node fewer classes (Hsu, Qi and Brown 2019).
    shards : int
        For "shards": shards per node, cut from the images sorted by label (McMahan et al. 2017 use 2).
    sizes : tuple of int
        For "sizes": the number of images of each node.
    sigma : float, optional
        For "log-normal": the standard deviation of the log sizes; 1 by default.
    rare_nodes, rare_classes : int, optional
        For "rare-classes": the first ``rare_nodes`` nodes hold exactly the last ``rare_classes`` classes; 1 by default.
    """

    name: str = "iid"
    alpha: float = 0.5
    shards: int = 2
    sizes: tuple[int, ...] = ()
    sigma: float | None = None
    rare_nodes: int | None = None
    rare_classes: int | None = None

    def __post_init__(self) -> None:
        require_one_of(sorted([*PARTITIONS, "log-normal", "rare-classes"]), "problem.partition", self.name)
        require(0 < self.alpha < float("inf"), "problem.alpha", self.alpha, "positive and finite")
        require(self.shards >= 1, "problem.shards", self.shards, "at least 1")
        require(all(size >= 1 for size in self.sizes), "problem.sizes", list(self.sizes), "at least 1 each")
        require(
            bool(self.sizes) == (self.name == "sizes"), "problem.sizes", list(self.sizes), 'given with partition = "sizes" only'
        )
        for field, owner in (("sigma", "log-normal"), ("rare_nodes", "rare-classes"), ("rare_classes", "rare-classes")):
            if (value := getattr(self, field)) is not None:
                require(self.name == owner, f"problem.{field}", value, f'given with partition = "{owner}" only')
                require(0 < value < float("inf"), f"problem.{field}", value, "positive and finite")


def partition(labels: npt.NDArray[np.int64], nodes: int, seed: int, spec: PartitionSpec) -> list[npt.NDArray[np.int64]]:
    """Split a training set among nodes; return each node's indices into ``labels``, disjoint and non-empty.

    ``labels`` has shape (n,). The examples are first shuffled by ``seed``, because some partitioners keep their order. Raises
    `ConfigurationError` if a node would get no examples, or flwr-datasets is missing.
    """
    require(nodes <= len(labels), "nodes", nodes, f"at most {len(labels)}, the number of training images")
    if spec.name == "sizes":
        require(len(spec.sizes) == nodes, "problem.sizes", list(spec.sizes), f"one number for each of the {nodes} nodes")
        require(sum(spec.sizes) <= len(labels), "problem.sizes", sum(spec.sizes), f"at most {len(labels)} images in all")
    rng = generator(seed, "partition")
    order = rng.permutation(len(labels))
    if spec.name == "log-normal":
        return _log_normal(order, nodes, spec.sigma or 1.0, rng)
    if spec.name == "rare-classes":
        return _rare_classes(order, labels, nodes, spec.rare_nodes or 1, spec.rare_classes or 1)
    try:
        # Imported here, because it takes half a second and loads pyarrow.
        from datasets import Dataset  # noqa: PLC0415

        partitioners = importlib.import_module("flwr_datasets.partitioner")
    except ImportError as error:
        raise ConfigurationError('flwr-datasets is not installed: pip install "flwr-datasets>=0.6,<0.7"') from error
    if spec.name == "sizes":
        order = order[: sum(spec.sizes)]
    rows = Dataset.from_dict({"label": labels[order], "position": order})
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the partitioner redraws if a node is empty, and raises after ten tries
            shares = _by_partitioner(partitioners, rows, spec, nodes, int(rng.integers(2**31)))
    except (ValueError, ZeroDivisionError) as error:  # the latter if there are more shards than examples
        why = " ".join(str(error).split()).rstrip(".")
        raise ConfigurationError(
            f"problem.partition {spec.name!r} must give each of the {nodes} nodes an image, got {len(labels)} images: {why}"
        ) from error
    empty = [i for i, share in enumerate(shares) if not len(share)]
    require(not empty, "problem.partition", spec.name, f"one that leaves no node empty (it leaves {len(empty)} of {nodes})")
    return shares


def _by_partitioner(module: Any, rows: Any, spec: PartitionSpec, nodes: int, seed: int) -> list[_Integers]:
    """Split the rows with flwr-datasets. If all Dirichlet draws leave nodes empty, each gets an example of the largest node."""

    def split(partitioner: Any) -> list[_Integers]:
        partitioner.dataset = rows
        return [np.asarray(partitioner.load_partition(i)["position"], dtype=np.int64) for i in range(nodes)]

    try:
        return split(PARTITIONS[spec.name](module, spec, nodes, seed))
    except ValueError:
        if spec.name != "dirichlet":
            raise
    shares = split(_dirichlet(module, spec, nodes, seed, smallest=0))
    sizes = np.array([len(share) for share in shares])
    for node in np.flatnonzero(sizes == 0):
        largest = sizes.argmax()
        shares[node], shares[largest] = np.split(shares[largest], [1])
        sizes[largest] -= 1
    return shares


def _dirichlet(module: Any, spec: PartitionSpec, nodes: int, seed: int, smallest: int = 1) -> Any:
    return module.DirichletPartitioner(
        num_partitions=nodes,
        partition_by="label",
        alpha=spec.alpha,
        min_partition_size=smallest,
        self_balancing=False,
        seed=seed,
    )


def _log_normal(order: _Integers, nodes: int, sigma: float, rng: np.random.Generator) -> list[_Integers]:
    """Split the shuffled example indices ``order`` among the nodes, in log-normal proportions but at least one per node."""
    draws = rng.standard_normal(nodes)
    cumulative = np.exp(sigma * (draws - draws.max())).cumsum()
    cuts = np.rint(cumulative[:-1] / cumulative[-1] * (len(order) - nodes)).astype(np.int64) + np.arange(1, nodes)
    return np.split(order, cuts)


def _rare_classes(order: _Integers, labels: _Integers, nodes: int, rare_nodes: int, rare_classes: int) -> list[_Integers]:
    classes = np.unique(labels)
    require(rare_classes < len(classes), "problem.rare_classes", rare_classes, f"fewer than the {len(classes)} classes")
    require(rare_nodes < nodes, "problem.rare_nodes", rare_nodes, f"fewer than the {nodes} nodes")
    rare = labels[order] >= classes[-rare_classes]
    shares = [*np.array_split(order[rare], rare_nodes), *np.array_split(order[~rare], nodes - rare_nodes)]
    require(all(map(len, shares)), "problem.rare_nodes", rare_nodes, "a number that leaves no node empty")
    return shares


PARTITIONS: dict[str, Callable[[Any, PartitionSpec, int, int], Any]] = {
    "dirichlet": _dirichlet,
    "iid": lambda module, spec, nodes, seed: module.IidPartitioner(num_partitions=nodes),
    "shards": lambda module, spec, nodes, seed: module.ShardPartitioner(
        num_partitions=nodes, partition_by="label", num_shards_per_partition=spec.shards, seed=seed
    ),
    "sizes": lambda module, spec, nodes, seed: module.SizePartitioner(partition_sizes=list(spec.sizes)),
}
"""The partitioners of flwr-datasets by name: (flwr_datasets.partitioner, spec, nodes, seed) -> partitioner."""
