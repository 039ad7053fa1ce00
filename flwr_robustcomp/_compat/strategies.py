"""Support for strategies written for 0.1.0, which override ``aggregate_train`` and end it with ``conclude`` or ``skip``."""

from __future__ import annotations

import functools
import inspect
import pkgutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, TypeVar, cast

import torch
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._compat.deprecation import Alias, warn, with_members
from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.compressors import Compressor
from flwr_robustcomp.construction import copied
from flwr_robustcomp.packing import Packing
from flwr_robustcomp.packing.layout import Layout
from flwr_robustcomp.packing.spans import Span

__all__ = [
    "adapt_aggregate_train",
    "byzfl_aliases",
    "decompressed_aliases",
    "median_aside",
    "own_ending",
    "receiver_aliases",
    "request_aliases",
    "robust_aliases",
    "strategy_aliases",
    "takes_compressor",
    "weighted_sum",
]

Function = TypeVar("Function", bound=Callable[..., Any])


def _strategies(path: str) -> Any:
    """Import the object at ``path`` in the `strategies` package; done lazily because that package imports this module."""
    return pkgutil.resolve_name(f"flwr_robustcomp.strategies.{path}")


def weighted_sum(
    updates: Sequence[Any], weights: Sequence[float], layout: Layout, spans: Sequence[Span], compressor: Compressor
) -> Tensor:
    """Return the weighted sum of the decoded updates as one flat vector.

    ``spans`` are the vector's separately compressed slices. Each has its own compressor, so ``compressor`` is ignored.
    """
    total = torch.zeros(layout.dim, dtype=layout.working_dtype, device="cpu")
    for index, span in enumerate(spans):
        span.compressor.accumulate(total[span.start : span.stop], [update.payloads[index] for update in updates], weights)
    return total


def median_aside(updates: Sequence[Any], layout: Layout) -> dict[str, Tensor]:
    """Return each uncompressed array, such as a buffer, by name, as its elementwise lower median over the nodes' updates."""
    return cast(
        "dict[str, Tensor]", _strategies("core.next_model").new_buffers([replace(u, exact={}) for u in updates], layout, {})
    )


def adapt_aggregate_train(cls: Any) -> None:
    """Let a subclass that overrides ``aggregate_train`` be instantiated without defining the abstract `aggregate`."""

    def aggregate(self: object, round_: object, state: object) -> Any:
        if not getattr(inherited := super(cls, self).aggregate, "__isabstractmethod__", False):
            return inherited(round_, state)  # ``cls`` is a mixin
        raise NotImplementedError(f"{type(self).__name__} must define aggregate to call super().aggregate_train")

    overrides = not str(cls.aggregate_train.__module__).startswith("flwr_robustcomp.")
    if overrides and getattr(cls.aggregate, "__isabstractmethod__", False):
        cls.aggregate = aggregate


def _conclude(
    self: Any, report: Any, screened: Any, model: Mapping[str, Tensor], kept: Sequence[Any], weights: Sequence[float]
) -> Any:
    warn("CompressedStrategy.conclude", "aggregate, which returns an Outcome")
    self._server.transport.close_stream()
    aggregation, request = _strategies("core.next_model"), self.receiver.expected
    if any(update.exact for update in screened.accepted):  # buffers that clients now send beside their update
        buffers = aggregation.new_buffers(screened.accepted, request.layout, request.model)
        model = {**model, **{slot.name: buffers[slot.name] for slot in request.layout.compressed if slot.name in buffers}}
    model = {**model, **{name: model[source] for name, source in aggregation.agreed_ties(screened.accepted).items()}}
    report = self.outgoing.traffic.account(replace(report, delta=aggregation.median_delta(kept)))
    if not aggregation.is_finite_model(model, request.model):
        return self._skip(report, screened, "the step overflows the model's dtype")
    return wire.to_arrays(model), self._publish(report, screened)


def _skip(self: Any, report: Any, screened: Any, why: str, *, quorum: bool = False) -> Any:
    warn("CompressedStrategy.skip", "aggregate, which raises SkippedRound")
    self._server.transport.close_stream()
    report = replace(self.outgoing.traffic.account(report), kept=(), skipped=why, quorum=quorum)
    return None, self.history.publish(report, screened)


def own_ending(strategy: object, name: str) -> Callable[..., tuple[Any, Any]] | None:
    """Return a strategy's override of the 0.1.0 hook ``name`` (conclude or skip); None if absent or its signature differs."""
    method = getattr(type(strategy), name)
    if method in (_conclude, _skip) or not inspect.isfunction(method):
        return None
    try:
        signature_of(method).bind(*range(6 if name == "conclude" else 4), **({"quorum": True} if name == "skip" else {}))
    except TypeError:
        return None
    return functools.partial(method, strategy)


def _one_compressor(request: Any) -> Any:
    """Return one compressor that decodes every array of a round's updates, as the 0.1.0 API expects.

    If matrices use `LowRank` and vectors another compressor, return a copy of the `LowRank` that forwards vectors to the other.
    """
    by_kind = {span.compressor.wants_matrices: span.compressor for span in request.spans}
    if len(by_kind) == 1:
        return request.spans[0].compressor
    both = copied(by_kind[True])
    vars(both)["vectors"] = by_kind[False]
    return both


def takes_compressor(build_strategy: Function) -> Function:
    """Decorate `build_strategy` to convert its deprecated ``compressor`` and ``granularity`` keywords to a `Packing`."""

    @functools.wraps(build_strategy)
    def build(*args: Any, **options: Any) -> Any:
        if "packing" not in options and "compressor" in options:
            warn("build_strategy(compressor=, granularity=)", "packing=")
            parts = [options.pop(name, None) for name in ("compressor", "granularity", "uncompressed")]
            options["packing"] = Packing.of(*parts)
        return build_strategy(*args, **options)

    return cast("Function", build)


strategy_aliases = with_members(conclude=_conclude, skip=_skip, account=Alias("history", lambda self: self.history))
decompressed_aliases = with_members(account=Alias("history", lambda self: getattr(self.strategy, "account", self.history)))
robust_aliases = with_members(
    step_state=Alias("carried", lambda self: self.carried, lambda self, state: setattr(self, "carried", state))
)
byzfl_aliases = with_members(
    centre=Alias(
        "carried",
        lambda self: self.carried.get("centre"),
        lambda self, centre: setattr(self, "carried", {} if centre is None else {"centre": centre}),
    ),
    step=Alias(
        "step_size",
        lambda self: _strategies("Plain")(self.step_size),
        lambda self, step: setattr(self, "step_size", step.step_size),
    ),
)
request_aliases = with_members(compressor=Alias("the compressor of each span", _one_compressor))
receiver_aliases = with_members(
    layout=Alias("Round.layout", lambda self: self.expected.layout),
    spans=Alias("Round.spans", lambda self: self.expected.spans),
    compressor=Alias("packing.compressor", lambda self: self.packing.compressor),
    granularity=Alias("packing.granularity", lambda self: self.packing.granularity),
    uncompressed=Alias("packing.uncompressed", lambda self: self.packing.uncompressed),
)
