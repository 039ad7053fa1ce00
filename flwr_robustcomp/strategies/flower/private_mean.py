"""The mean that Flower's privacy wrappers add their noise to."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.strategies.flower.hooks import Hooks
from flwr_robustcomp.wire.flower import LOG, OldApiStrategy, Parameters, parameters_to_ndarrays
from flwr_robustcomp.wire.flower.clipping import adapting_norm

__all__ = ["calibrated"]

_Model = Mapping[str, npt.NDArray[Any]]


@contextlib.contextmanager
def calibrated(wrapper: Any, *, has_own_code: bool, counted: float = 1.0) -> Iterator[None]:
    """Return a context for one aggregation, in which the noise of ``wrapper`` fits what the strategy inside it returns.

    That noise is meant for the plain mean of ``num_sampled_clients`` updates. If there are fewer, each has more weight, so the
    noise grows to match. No class tells what the app's own code computes, and a trial call could save a model or count a
    round. So if the strategy ``has_own_code``, its result is compared with the mean, and `ConfigurationError` ends the run
    before any other result is published. ``counted`` is as for `adapting_norm`.
    """
    inner = wrapper.strategy
    method = "aggregate_fit" if isinstance(inner, OldApiStrategy) else "aggregate_train"
    configured = wrapper.num_sampled_clients

    def aggregate(server_round: int, replies: Iterable[Any], *args: Any, **options: Any) -> Any:
        replies = list(replies)
        if 0 < len(replies) < configured:
            LOG.info("\t> the noise is raised to fit %d nodes, because num_sampled_clients is %d", len(replies), configured)
            wrapper.num_sampled_clients = len(replies)
        mean = _Mean(replies) if has_own_code else None  # first, because the app may change the replies
        model, metrics = getattr(inner, method)(server_round, replies, *args, **options)
        if mean is not None and model and not mean.matches(_arrays_of(model)):
            name = type(wrapper).__name__
            raise ConfigurationError(
                f"{type(inner).__name__}.{method} must return the plain mean of all replies, as FedAvg does, to keep the "
                f"privacy guarantee of {name}: change the model after the noise, in a wrapper around {name}"
            )
        return model, metrics

    try:
        with Hooks(inner, {method: aggregate}), adapting_norm(wrapper, counted):
            yield
    finally:
        wrapper.num_sampled_clients = configured


class _Mean:
    """The replies' unweighted mean, and the rounding error of computing it in their dtypes."""

    def __init__(self, replies: Sequence[Any]) -> None:
        self.arrays: dict[str, Any] = {}
        self.errors: dict[str, Any] = {}
        count = len(replies)
        for reply in replies:
            for name, array in _model_in(reply).items():
                term = array.astype(np.float64) / count
                precision = np.finfo(array.dtype)
                error = (count + 2) * float(precision.eps) * np.abs(term) + float(precision.smallest_subnormal)
                self.arrays[name] = self.arrays.get(name, 0.0) + term
                self.errors[name] = self.errors.get(name, 0.0) + error

    def matches(self, model: _Model) -> bool:
        """Whether ``model`` is the mean wherever it is finite. Arrays with other names are compared in their order."""
        if len(model) != len(self.arrays):
            return False
        if model.keys() != self.arrays.keys():
            model = dict(zip(self.arrays, model.values(), strict=True))
        for name, array in model.items():
            if array.shape != np.shape(self.arrays[name]):
                return False
            is_near = np.abs(array - self.arrays[name]) <= self.errors[name]
            if not np.all(is_near | ~np.isfinite(array)):
                return False
        return True


def _model_in(reply: Any) -> _Model:
    if isinstance(reply, tuple):  # the old API's (client, result)
        return _arrays_of(reply[1].parameters)
    return _arrays_of(next(iter(reply.content.array_records.values())))


def _arrays_of(model: Any) -> _Model:
    if isinstance(model, Parameters):
        return {str(index): array for index, array in enumerate(parameters_to_ndarrays(model))}
    return {name: array.numpy() for name, array in model.items()}
