"""Record names and conversions for Flower's old API.

In that API a model is a list of unnamed arrays. Only their npy bytes reach the strategy; an `Array`'s other fields are lost.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from flwr.app import Array, ArrayRecord, MetricRecord

from flwr_robustcomp import wire
from flwr_robustcomp._internal.lazy import torch

if TYPE_CHECKING:
    from torch import Tensor


FIT_MODEL = "fitins.parameters"
FIT_CONFIG = "fitins.config"
FIT_REPLY = "fitres.parameters"
FIT_METRICS = "fitres.metrics"
EVALUATE_MODEL = "evaluateins.parameters"
EVALUATE_CONFIG = "evaluateins.config"

SECAGG_CONFIG = "secaggplus_configs"
SECAGG_REFUSED = (
    "secure aggregation (SecAgg, SecAgg+) hides each update, and flwr_robustcomp must read each to decompress and filter it: "
    "remove SecAggPlusWorkflow and secaggplus_mod, or use them without this plugin"
)

WEIGHT_KEY = "num-examples"
"""The metric that holds a reply's number of examples in Flower's new API; the old API has ``num_examples`` instead."""

NORM_METRIC = f"{wire.NORM_RECORD}.reported."
"""Prefix of the metric in which a client reports its update's norm under the old API, which drops unknown records."""

EXACT_METRIC = f"{wire.exact.RECORD}."
"""Prefix of the metrics that list a reply's uncompressed arrays and tied weights; the old API would drop an extra record."""

STYPES_METRIC = f"{wire.NORM_RECORD}.stypes"
"""The metric that lists the ``stype`` of each Array in a reply, because the old API keeps only the first."""


def array_names(tensors: Iterable[Tensor]) -> list[str]:
    """Name a model's unnamed arrays by position, with a suffix for batch normalisation statistics.

    Two floating vectors of equal length followed by an integer scalar, as in PyTorch's ``state_dict``, get the suffixes
    ``".running_mean"`` and ``".running_var"``. They then travel uncompressed, as in the new API.

    Examples
    --------
    >>> import torch
    >>> array_names([torch.zeros(4, 3), torch.zeros(4)])
    ['0', '1']
    >>> array_names(torch.nn.BatchNorm1d(2).state_dict().values())
    ['0', '1', '2.running_mean', '3.running_var', '4']
    """
    model = list(tensors)
    names = [str(number) for number in range(len(model))]
    for number in range(2, len(model)):
        mean, variance, count = model[number - 2 : number + 1]
        vectors = mean.is_floating_point() and variance.is_floating_point() and mean.dim() == 1
        if vectors and mean.shape == variance.shape and count.dim() == 0 and _is_integer(count):
            names[number - 2] += ".running_mean"
            names[number - 1] += ".running_var"
    return names


def _is_integer(tensor: Tensor) -> bool:
    return not tensor.is_floating_point() and not tensor.is_complex() and tensor.dtype != torch.bool


def named(arrays: Iterable[Array]) -> ArrayRecord:
    """Name an old-API model's Arrays by position; `ConfigurationError` if they are not plain tensors, as with XGBoost."""
    record = ArrayRecord()
    for number, array in enumerate(arrays):
        record[str(number)] = array
    names = array_names(wire.shared_tensors(record).values())
    if names == list(record):
        return record
    return ArrayRecord(dict(zip(names, record.values(), strict=True)))


def numbers_of(metrics: Mapping[str, Any]) -> MetricRecord:
    """Return the metrics that are numbers; the old API also allows text, bytes and truth values."""
    return MetricRecord({name: x for name, x in metrics.items() if isinstance(x, int | float) and not isinstance(x, bool)})


def stypes_to_text(stypes: Sequence[str]) -> str:
    """Encode the ``stype`` of each Array in a reply as one short string, for an old-API metric; empty if all are equal.

    Examples
    --------
    >>> stypes_to_text(["a", "b", "a"])
    'a,b;0.1.0'
    >>> stypes_to_text(["a", "a"])
    ''
    """
    distinct = list(dict.fromkeys(stypes))
    if len(distinct) < 2:
        return ""
    return ",".join(distinct) + ";" + ".".join(str(distinct.index(stype)) for stype in stypes)


def stypes_from_text(text: object, first: str, count: int) -> list[str]:
    """Decode a client's untrusted `stypes_to_text` string into the stypes of ``count`` Arrays.

    If the string is empty or malformed, all Arrays get ``first``, the stype that the old API kept.

    Examples
    --------
    >>> stypes_from_text("a,b;0.1.0", "a", 3)
    ['a', 'b', 'a']
    >>> stypes_from_text("a,b;0.7", "a", 2)
    ['a', 'a']
    """
    if isinstance(text, str) and text:
        names, _, places = text.partition(";")
        distinct, indices = names.split(","), places.split(".", count)
        known = {str(place): stype for place, stype in enumerate(distinct[:count])}
        if len(indices) == count and all(place in known for place in indices):
            return [known[place] for place in indices]
    return [first] * count
