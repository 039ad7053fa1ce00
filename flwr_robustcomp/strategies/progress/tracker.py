"""`Progress`, which follows a run's evaluations: it watches the main metrics, and applies ``policy.keep_best``."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

from flwr.app import ArrayRecord
from flwr.serverapp.strategy import Result, Strategy
from pydantic import BaseModel

from flwr_robustcomp._internal.metric_names import main_metrics, numbers_in, sign_of, with_sign
from flwr_robustcomp.errors import ConfigurationError, printable, require
from flwr_robustcomp.strategies.failure import Run
from flwr_robustcomp.strategies.policy import Policy
from flwr_robustcomp.strategies.progress.best import BestModel, GoodModel
from flwr_robustcomp.strategies.progress.curves import Curve, NodeCurves
from flwr_robustcomp.strategies.state import Arrays, Json
from flwr_robustcomp.wire.flower import LOG
from flwr_robustcomp.wire.flower.callers import local_of, rounds_of_starts

if TYPE_CHECKING:
    from flwr_robustcomp.strategies.replies.evaluation import Evaluation, EvaluationSample


T = TypeVar("T")

_RECORD = "robustcomp.progress"
_BEST_MODEL = "robustcomp.best-model"
PROGRESS_RECORDS = (_RECORD, _BEST_MODEL)


class _Stop(BaseException):
    """Leaves Flower's loop of rounds, which has no other exit before version 1.43."""


class _Followed(BaseModel, frozen=True):
    curves: dict[str, Curve] = {}
    best: BestModel | None = None
    node_curves: NodeCurves | None = None


_NOTHING = _Followed()


@dataclass(frozen=True)
class ProgressState:
    """The part of a checkpoint that holds the curves and the best model."""

    followed: Annotated[_Followed, Json(_RECORD, "json")] = _NOTHING
    best_arrays: Annotated[ArrayRecord | None, Arrays(_BEST_MODEL)] = None

    def __post_init__(self) -> None:
        has_round = self.followed.best is not None and self.followed.best.round_ is not None
        require(self.best_arrays is not None or not has_round, _BEST_MODEL, None, "saved with its round")

    @property
    def best(self) -> BestModel | None:
        """The best model, if the run has followed one."""
        best = self.followed.best
        return None if best is None else best.model_copy(update={"arrays": self.best_arrays})


class Progress:
    """The ``curves`` of the server's main score and loss or else the nodes', and the ``best`` model if the policy keeps one."""

    node_curves: NodeCurves | None = None  # until the nodes have evaluated
    _loops_model: ArrayRecord | None = None  # the very record that the loop of rounds holds
    _last_model: ArrayRecord | None = None  # once the best one has taken its place there
    _has_warned = False
    _unwatched: frozenset[str] = frozenset()  # the names of the latest metrics among which there was none to watch

    def __init__(self, policy: Policy) -> None:
        self.policy = policy
        self.has_evaluate_fn = False
        self._in_flowers_loop = False
        self.reset()

    def reset(self) -> None:
        """Forget the last run."""
        self.curves: dict[str, Curve] = {}
        self.node_curves = None
        self.best: BestModel | None = None
        self.good = GoodModel()
        self._model: ArrayRecord | None = None
        self._loops_model = None
        self._last_model = None
        self._trained = False
        self._has_warned = False
        self._unwatched = frozenset()
        if self.policy.keep_best:
            metric, sign = with_sign("policy.keep_best", self.policy.keep_best)
            self.best = BestModel(metric=metric, sign=sign)

    @property
    def stopped(self) -> bool:
        """Whether ``policy.stop_after`` has ended the training."""
        patience = self.policy.stop_after
        return self.best is not None and patience is not None and self.best.idle_rounds >= patience

    @property
    def watched_curves(self) -> list[Curve | NodeCurves]:
        """The curves that the alarm follows, the server's or else the nodes'. Each has ``good_round`` and ``collapsed``."""
        if self.curves or self.node_curves is None:
            return [*self.curves.values()]
        return [self.node_curves]

    def begin_round(self, server_round: int) -> None:
        """Raise if the metric is refused, and leave Flower's loop if the training has stopped."""
        if server_round == 1 and self._trained:
            self.reset()
        if self._trained:  # server and nodes have had their turn
            self._warn_if_blind()
        self._trained = True
        if self.best is not None and self.best.fault:
            raise ConfigurationError(self.best.fault)
        if self.stopped and self._in_flowers_loop:
            raise _Stop
        if self.best is not None and not self._in_flowers_loop and set(rounds_of_starts(Strategy)) == {None}:
            raise ConfigurationError("policy.keep_best needs the last round: let your start() call super() or take num_rounds")

    def end_round(self, server_round: int, model: ArrayRecord | None = None) -> None:
        """After the last round of the app's own ``start``, put the best model into its record: ``model``, or the noted one.

        That ``start`` may save its model, or return it in any form, before `conclude` sees a result.
        """
        record = model or self._loops_model
        if self.best is None or self.best.arrays is None or record is None or self._in_flowers_loop:
            return
        rounds = [number for number in rounds_of_starts(Strategy) if number is not None]
        if rounds[:1] == [server_round] and self._last_model is None:
            self._last_model = ArrayRecord(dict(record))
            record.clear()
            record.update(self.best.arrays)

    @property
    def _nodes_have_curves(self) -> bool:
        return self.node_curves is not None and any(node.curves for node in self.node_curves.nodes.values())

    def _warn_if_blind(self) -> None:
        if self._has_warned or not self._unwatched or self.curves or self._nodes_have_curves:
            return
        self._has_warned = True
        LOG.warning(
            "The alarm watches none of the metrics %s, because their names do not say which way is better. Add an accuracy "
            'or a loss, or set robustcomp.policy.keep_best = "NAME:max" or "NAME:min"',
            printable(", ".join(sorted(self._unwatched))),
        )

    def offer_good(self, round_: int, model: ArrayRecord, good_by_steps: int) -> None:
        """Keep a round's model for the case of an alarm, if the evaluation and the steps show it to be good."""
        by_nodes = not self.curves and self._nodes_have_curves
        curves = self.watched_curves if self.curves or by_nodes else []
        if not any(curve.collapsed for curve in curves):
            good_round = min([good_by_steps, *(curve.good_round for curve in curves)])
            self.good.offer(round_, model, good_round, evaluated=bool(curves), lags=by_nodes)

    def note_model(self, arrays: ArrayRecord) -> None:
        """Note the model that is about to be evaluated."""
        if self.best is not None:
            self._model = ArrayRecord(dict(arrays))
            self._loops_model = arrays

    def hear_server(self, server_round: int, metrics: Mapping[str, Any], model: ArrayRecord | None) -> None:
        """Let the server's evaluation judge a ``model``; by default the noted one."""
        model = model or self._model
        if self.best is not None and model is not None and not self.stopped:
            self.best.hear_server(server_round, metrics, model)

    def hear_nodes(self, server_round: int, replies: Sequence[Evaluation], attackers: int) -> None:
        """Let the nodes' evaluation judge the noted model."""
        if self.best is not None and self._model is not None:
            self.best.hear_nodes(server_round, replies, attackers, self._model, alone=not self.has_evaluate_fn)

    def watch(self, server_round: int, metrics: Mapping[str, Any]) -> tuple[str, int] | None:
        """Follow the server's metrics. If a collapse begins, return it in words, and the last good round."""
        if server_round == 0:
            self.reset()
        numbers = numbers_in(metrics)
        falls = {}
        for name, sign in self._watched(numbers).items():
            curve = self.curves.setdefault(name, Curve(sign=sign, name=name))
            if curve.add(server_round, numbers[name]):
                falls[f"{printable(name)} {curve.verb} from {sign * curve.best:.3g} to {numbers[name]:.3g}"] = curve.good_round
        return (", and ".join(falls), min(falls.values())) if falls else None

    def watch_nodes(self, server_round: int, sample: EvaluationSample, connected: int) -> tuple[str, int] | None:
        """Follow the metrics of a sample of the ``connected`` nodes, while the server has none to watch. Return as `watch`."""
        if self.curves:
            return None
        if self.node_curves is None:
            self.node_curves = NodeCurves()
        seen = self.node_curves.add(server_round, sample, connected, self._watched)
        return None if seen is None else (seen, self.node_curves.good_round)

    def _watched(self, names: Collection[str]) -> dict[str, int]:
        """Return the main metrics among the names, and that of the policy, each with its sign."""
        signs = main_metrics(names)
        if self.best is not None and self.best.metric in names:
            signs[self.best.metric] = self.best.sign
        others = frozenset(name for name in names if not name.startswith(("robustcomp", "num-", "num_")))
        if others and not signs:
            self._unwatched = others
        return signs

    @contextmanager
    def stoppable(self, run: Run, *, in_flowers_loop: bool) -> Iterator[None]:
        """Return a context in which Flower's own ``start`` ends early, with its result so far, if the training stops."""
        if not in_flowers_loop:
            yield
            return
        self._in_flowers_loop = True
        try:
            yield
        except _Stop as stop:
            run.result = local_of(stop, Result) or Result()
        finally:
            self._in_flowers_loop = False

    def conclude(self, result: T) -> T:
        """Put the best model into a run's result, and log which that is. Add ``best_round`` and ``last_arrays``.

        After an alarm, also add ``good_round`` and ``good_arrays``.
        """
        self.good.conclude(result)
        best = self.best
        if best is None or hasattr(result, "best_round"):
            return result
        self.log_best()
        if isinstance(result, Result):
            # Flower's result is empty if no round gave a model.
            last = self._last_model or result.arrays or self._model or best.arrays or ArrayRecord()
            result.arrays = ArrayRecord(dict(best.arrays or result.arrays))
            vars(result).update(best_round=best.round_, last_arrays=ArrayRecord(dict(last)))
        return result

    def log_best(self) -> None:
        """Log which model the run ends with, if the policy keeps the best."""
        best = self.best
        if best is None:
            return
        if best.arrays is None:
            LOG.warning("The run returns its last model: %s", best.fault or f"no evaluation gave a finite {best.metric!r}")
            return
        if self.stopped:
            LOG.info("Training stopped after round %d: %d rounds brought no gain", best.judged_round, best.idle_rounds)
        LOG.info("The best model is that of round %d, with %s %.4g", best.round_, best.metric, best.value)

    @property
    def state(self) -> ProgressState:
        """The curves and the best model, for a checkpoint."""
        followed = _Followed(curves=self.curves, best=self.best, node_curves=self.node_curves)
        return ProgressState(followed, None if self.best is None else self.best.arrays)

    def resume(self, state: ProgressState) -> None:
        """Go on from a checkpoint. A curve or a best model that followed the wrong direction is dropped.

        A change of metric would lose the best model, and is a fault.
        """
        self.reset()
        self.node_curves = state.followed.node_curves
        for name, curve in state.followed.curves.items():
            if self._watched([name]) == {name: curve.sign}:
                self.curves[name] = curve.model_copy(update={"name": name})
        self._unwatched = frozenset()
        saved, wanted = state.best, self.best
        if saved is None or saved.round_ is None or wanted is None:
            return
        is_reversed = (saved.metric, -saved.sign) == (wanted.metric, wanted.sign)
        if is_reversed and saved.sign != sign_of(saved.metric):
            LOG.warning(
                "The saved best model was chosen by the opposite direction of %r: the choice begins anew", wanted.metric
            )
            return
        if (saved.metric, saved.sign) != (wanted.metric, wanted.sign):
            former = printable(saved.metric) + (":max" if saved.sign > 0 else ":min")
            saved.fault = (
                f"policy.keep_best must be {former!r}, which chose the saved best model, got {self.policy.keep_best!r}"
            )
        self.best = saved
