"""`Gauges`, which show the `Monitor` what a round's noiseless mean reveals. Under differential privacy, there are none."""

from __future__ import annotations

from flwr.app import ArrayRecord

from flwr_robustcomp import wire
from flwr_robustcomp.strategies.core.post_processing import NextModel
from flwr_robustcomp.strategies.hosting.decoding import AcceptedUpdates, KeptUpdates
from flwr_robustcomp.strategies.monitoring.monitor import Monitor
from flwr_robustcomp.strategies.round_plan import RoundPlan
from flwr_robustcomp.strategies.server.phases import Replies

__all__ = ["Gauges", "gauges_of"]


class Gauges:
    """The measurements of one round, in their order. This base class takes none."""

    def before_step(self, updates: AcceptedUpdates) -> None:
        """Measure the defence's aggregate, before the next model takes its place."""

    def after_step(self, model: NextModel | None) -> None:
        """Keep for the downlink how far an optimiser has lengthened the aggregate."""

    def after_round(self, replies: Replies, arrays: ArrayRecord | None) -> None:
        """Compare the nodes' running variances with those of the next model, if there is one."""


class _Measuring(Gauges):
    def __init__(self, monitor: Monitor, plan: RoundPlan) -> None:
        self._monitor = monitor
        self._plan = plan
        self._is_defended = False
        self._aggregate_norm: float | None = None

    def before_step(self, updates: AcceptedUpdates) -> None:
        if not isinstance(updates, KeptUpdates):
            return
        self._is_defended = True
        self._aggregate_norm = updates.outcome.aggregate_norm
        # Among several models, the app's step also undoes their differences, and says nothing of the nodes' lag.
        if self._aggregate_norm is None and self._plan.may_lengthen_steps and self._plan.one_model:
            self._aggregate_norm = updates.step_norm()

    def after_step(self, model: NextModel | None) -> None:
        if self._is_defended and model is not None and model.step is not None:
            self._monitor.note_gain(model.step, self._aggregate_norm)

    def after_round(self, replies: Replies, arrays: ArrayRecord | None) -> None:
        if not replies.validated.accepted:
            return
        if arrays is not None and replies.request.layout.app_dtypes:
            arrays = wire.to_arrays(wire.float_tensors(arrays))
        self._monitor.compare_variances(replies.validated.accepted, replies.request.model, arrays)


def gauges_of(monitor: Monitor, plan: RoundPlan) -> Gauges:
    """Return the gauges of a round."""
    return Gauges() if plan.private else _Measuring(monitor, plan)
