"""Survey a Flower app's first round, and record its whole run under a scenario."""

from __future__ import annotations

import contextlib
import functools
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, Context, Message, RecordDict
from flwr.clientapp.typing import ClientAppCallable

from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.clients.node import is_training
from flwr_robustcomp.errors import ConfigurationError, NodeError, in_words, require
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.roster import PARTITION, Roster, Site
from flwr_robustcomp.simulations.apps.folder import digest, read_manifest
from flwr_robustcomp.simulations.apps.nodes import Call, MissingNodeConfig, by_kind, choose_metric
from flwr_robustcomp.simulations.apps.session import AppError, Session, Stop
from flwr_robustcomp.simulations.engines.grid import node_id_of
from flwr_robustcomp.simulations.engines.incidents import is_refusal, traceback_of
from flwr_robustcomp.simulations.records.caveats import absence_of_attack
from flwr_robustcomp.simulations.records.first_round import Probe
from flwr_robustcomp.simulations.records.redaction import redacted_message, redacted_round
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.flower_app import UNCHANGED, FlowerApp
from flwr_robustcomp.strategies.flower.builtin import is_optimiser, is_plain
from flwr_robustcomp.strategies.flower.private import is_private
from flwr_robustcomp.wire.flower import LOG, OldApiStrategy, private_copy

NODES = 10
"""The default number of simulated nodes for an app."""


@dataclass(frozen=True)
class Survey:
    """Facts about an unchanged app, measured in its first evaluated round.

    Attributes
    ----------
    strategy : str
        The class name of its strategy.
    sampled, first_sample : int, sequence of int
        The number of nodes that trained in that round, and their partition ids.
    examples : mapping of int to int
        The number of examples that each node reports, by node id.
    sources : sequence of Path
        The app's imported files, relative to its folder.
    private : bool
        Whether its strategy is a wrapper for differential privacy.
    differences : bool
        Whether its replies look like model differences rather than weights.
    """

    strategy: str
    old_api: bool
    has_optimiser: bool
    rounds: int
    dimension: int
    sampled: int
    metrics: Mapping[str, float | None]
    examples: Mapping[int, int]
    sources: Sequence[Path]
    round_seconds: float
    private: bool = False
    differences: bool = False
    first_sample: Sequence[int] = ()


def resolve(base: Mapping[str, Any], suite_file: Path | None = None) -> dict[str, Any]:
    """Return a copy of the scenario settings ``base``, completed with facts about the Flower app that they name, if any.

    This runs the app's first round, and adds its source hash, number of rounds, main metric and model size. It also hides the
    values of the app's configs, so that no record gets them. The app's path is relative to the folder of ``suite_file``.
    """
    if "app" not in base:
        return dict(base)
    fields = {"nodes": NODES, "error_feedback": "auto", **base}
    app = Scenario.parse(fields).app
    if app is None:
        return fields
    if app.digest:
        return fields | {"app": app.concealed().model_dump()}
    folder = ((suite_file.parent if suite_file else Path()) / user_path(app.path)).resolve()
    read_manifest(folder, app.run_config)  # before anything reads a folder that is no app
    app = app.model_copy(update={"path": str(folder), "digest": digest(folder, suite_file and suite_file.resolve())})
    app = app.concealed()
    count, nodes = len(app.node_config), fields["nodes"]
    require(count in (0, 1, nodes), "the number of node configs", count, f"1, or one for each of the {nodes} nodes (--nodes)")
    facts = survey(app, nodes)
    rounds = fields.setdefault("rounds", facts.rounds)
    require(rounds == facts.rounds, "rounds", rounds, f"the app's {facts.rounds}: change them in app.run_config")
    return fields | {"app": app.model_dump() | choose_metric(facts.metrics, app.metric) | {"dimension": facts.dimension}}


def survey(app: FlowerApp, nodes: int, seed: int = 0) -> Survey:
    """Run an app's first round and return what it measured, cached per process; `ConfigurationError` if the app is unusable."""
    given = app.revealed().model_dump_json(include={"path", "digest", "run_config", "node_config"})
    return _survey(given, nodes, seed)


@functools.lru_cache(maxsize=64)
def _survey(app_json: str, nodes: int, seed: int) -> Survey:
    app = FlowerApp.model_validate_json(app_json)
    probe = _Probe(app, Scenario.parse({"app": app, "nodes": nodes, "seed": seed, "strategy": UNCHANGED}))
    probe.run()
    if probe.result is None:
        raise ConfigurationError(
            "the app reports no metric: it needs an evaluate_fn, evaluation on the nodes, or a training loss"
        )
    return probe.result


class _Probe(Session):
    """Runs an app to measure it for a `Survey`. It stops after the first evaluated round, or the last if none is evaluated."""

    def __init__(self, app: FlowerApp, scenario: Scenario) -> None:
        super().__init__(app, scenario)
        self.result: Survey | None = None
        self._reported: dict[str, float | None] = {}
        self._examples: dict[int, int] = {}
        self._round_began = time.monotonic()
        self._differences: bool | None = None

    def on_message(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        if is_training(message):
            self._request = private_copy(message.content)
        reply = super().on_message(message, context, call_next)
        if is_training(message) and reply.has_content():
            if self._differences is None:
                self._differences = _looks_like_update(self._request, reply.content)
            for metrics in reply.content.metric_records.values():
                if isinstance(size := metrics.get(self.weight_key), int | float):
                    self._examples[context.node_id] = round(size)
        return reply

    def on_round(self, record: RoundRecord, calls: Sequence[Call]) -> None:
        server_seconds = time.monotonic() - self._round_began - sum(call.wall for call in calls)
        self._round_began = time.monotonic()
        self._reported |= {key: value for key, value in record.items() if key.startswith(("server.", "nodes.", "train."))}
        evaluated = any(not key.startswith("train.") for key in self._reported)
        for call in sorted(calls, key=lambda call: call.partition):  # Flower tolerates an app without @app.evaluate
            if call.error is None:
                continue
            if (
                call.kind == "train"
                or _lacks_config(call)
                or not self._reported
                or (not evaluated and self.frames_of(call.error))
            ):
                failure = self.failure(call.error, f" to {call.kind} on node {call.partition} of {self.scenario.nodes}")
                working = [other.partition for other in calls if other.kind == call.kind and other.error is None]
                if working and not _lacks_config(call) and max(working) < call.partition:
                    raise AppError(f"{failure}; lower nodes work, so try --nodes {max(working) + 1}")
                raise failure
        if not record["round"] or not self._reported or not (evaluated or record["round"] == self.rounds):
            return
        require(record["kept"] > 0, "the number of nodes that the app trains", 0, "at least 1")
        with self.workspace.entered():
            for node in self.grid.partition_of.keys() - self._examples.keys():  # not sampled so far
                self.grid.send_and_receive([Message(self._request, node, "train", group_id="1")])
        # Medians, since the first node pays for imports and for loading the data.
        node_seconds = sum(len(phase) * statistics.median(call.wall for call in phase) for phase in by_kind(calls).values())
        self.result = Survey(
            strategy=type(self.stock).__name__,
            old_api=isinstance(self.stock, OldApiStrategy),
            has_optimiser=is_plain(self.stock) and is_optimiser(self.stock),
            rounds=self.rounds,
            dimension=self.dimension,
            sampled=record["kept"],
            metrics=self._reported,
            examples=self._examples,
            sources=sorted(path for path in set(self.workspace.modules().values()) if path.suffix == ".py"),
            round_seconds=node_seconds + server_seconds,
            private=is_private(self.stock),
            differences=bool(self._differences),
            first_sample=sorted(call.partition for call in calls if call.kind == "train"),
        )
        raise Stop


def _looks_like_update(request: RecordDict, reply: RecordDict) -> bool:
    """Whether a reply x looks like a model difference, not weights: |<w, x>| < ||w||^2 / 4, with w the request's model.

    Entries where x is zero do not count, because they may be padding.
    """
    with contextlib.suppress(TypeError, ValueError):  # other arrays than the model's, or none that NumPy reads
        model, sent = (next(iter(content.array_records.values()), ArrayRecord()) for content in (request, reply))
        pairs = zip(model.to_numpy_ndarrays(), sent.to_numpy_ndarrays(), strict=True)
        kept, whole = np.sum([(np.vdot(w, x), np.vdot(w, w * (x != 0))) for w, x in pairs], axis=0)
        return bool(abs(kept) < whole / 4)
    return False


def _lacks_config(call: Call) -> bool:
    return isinstance(call.error, MissingNodeConfig)


_Observe = Callable[[RoundRecord], None]


def run_app(app: FlowerApp, scenario: Scenario, observe: _Observe, probe: Probe | None = None) -> list[RoundRecord]:
    """Run an app and return the records of rounds 0 to T. A crash under attack counts as divergence; other failures raise."""
    roster = roster_of(app, scenario)
    run = _Recording(app, scenario, observe, **({"roster": roster} if roster else {}))
    run.probe = probe
    records = run.records
    try:
        run.run()
        rest = {app.label: records[-1][app.label], "skipped": "the app stopped early"}
    except AppError as error:
        if not scenario.byzantine or not records or isinstance(error.__cause__, OSError | MemoryError | ImportError):
            raise
        rest = {app.label: None, "skipped": redacted_message(str(error))}
    observed = min(len(records), scenario.rounds)
    records += [{"round": number, "bytes_sent": 0, **rest} for number in range(len(records), scenario.rounds + 1)]
    for record in records[observed:]:
        observe(record)
    return records


def roster_of(app: FlowerApp, scenario: Scenario) -> str | None:
    """Return the setting ``roster`` that a scenario's ``roster = true`` stands for: each node's true size, and its trust."""
    if scenario.strategy.params.get("roster") is not True:
        return None
    trusted = scenario.strategy.params.get("trusted", [])
    sizes = survey(app, scenario.nodes, scenario.seed).examples
    partitions = [partition for partition in range(scenario.nodes) if node_id_of(partition) in sizes]
    return Roster({f"{PARTITION}{one}": Site(None, sizes[node_id_of(one)], one in trusted) for one in partitions}).inline()


class _Recording(Session):
    def __init__(self, app: FlowerApp, scenario: Scenario, observe: _Observe, **strategy_options: Any) -> None:
        super().__init__(app, scenario, **strategy_options)
        self.records: list[RoundRecord] = []
        self._observe = observe
        self._latest: float | None = None

    def _check(self, call: Call) -> None:
        """Fail the run for a node's exception, unless it may follow from an attack, or the app chose an error reply."""
        error = call.error
        if error is None:
            return
        raised = f"node {call.partition} raised {in_words(error)}"
        may_be_attacked = self.scenario.byzantine and self.frames_of(error)
        if not (is_refusal(error) or may_be_attacked or error.__traceback__ is None):
            raise NodeError(raised, traceback_of(error))
        LOG.warning("%s", redacted_message(raised))

    def on_round(self, record: RoundRecord, calls: Sequence[Call]) -> None:
        phases = by_kind(calls)
        errors = [call.error for call in phases.get("train", ())]
        if errors and errors[0] is not None and all(errors):
            raise self.failure(errors[0], f" on every node in round {record['round']}") from errors[0]
        for call in phases.get("train", ()):
            self._check(call)
        require(self.rounds == self.scenario.rounds, "the app's rounds", self.rounds, f"{self.scenario.rounds} in every run")
        # An app may evaluate every few rounds. If its nodes evaluated and returned no value, the metric is None.
        if self.app.metric in record or (self.app.metric.startswith("nodes.") and "evaluate" in phases):
            self._latest = record.get(self.app.metric)
        senders = [call.partition for call in phases.get("train", ()) if call.error is None]
        seed = self.grid.run_config.get("seed", 0)  # as the mods read it
        record = record | absence_of_attack(self._mods, senders, record["round"], seed if isinstance(seed, int) else 0)
        self.records.append(redacted_round(record) | {self.app.label: self._latest})
        if record["round"] < self.scenario.rounds:  # the last record marks the run as finished, so it waits for the app's end
            self.confinement.outside(functools.partial(self._observe, self.records[-1]))
