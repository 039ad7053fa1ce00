"""Run a user's Flower app under a scenario's attack, compressor and defence, and record its rounds."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

from flwr_robustcomp.errors import NodeError, in_words, require
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.roster import PARTITION, Roster, Site
from flwr_robustcomp.simulations.apps.nodes import Call, by_kind
from flwr_robustcomp.simulations.apps.session import AppError, Session
from flwr_robustcomp.simulations.apps.survey import survey
from flwr_robustcomp.simulations.engines.incidents import is_refusal, traceback_of
from flwr_robustcomp.simulations.engines.shard import node_id_of
from flwr_robustcomp.simulations.records.attacked import absence_of_attack
from flwr_robustcomp.simulations.records.first_round import Probe
from flwr_robustcomp.simulations.records.redaction import redacted_message, redacted_round
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.flower_app import FlowerApp
from flwr_robustcomp.wire.flower import LOG

__all__ = ["roster_of", "run_app"]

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
