"""The ServerApp and ClientApp that run a scenario, on the simulation Grids, under `flwr run` or in a deployment."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp.typing import ClientAppCallable, Mod
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import Strategy

from flwr_robustcomp import wire
from flwr_robustcomp._internal.user_files import user_path
from flwr_robustcomp.checkpoints import Checkpointed
from flwr_robustcomp.clients import wants_full_batch
from flwr_robustcomp.clients.node import round_of
from flwr_robustcomp.clients.training_data import poison_of
from flwr_robustcomp.defence.verdicts import Reason
from flwr_robustcomp.errors import ConfigurationError, NodeError, in_words, require
from flwr_robustcomp.observers.records.curves import LoneRecorder
from flwr_robustcomp.observers.records.record import RoundRecord
from flwr_robustcomp.observers.records.round_record import simulated_record
from flwr_robustcomp.randomness import seeded_globals
from flwr_robustcomp.simulations.attacks.colluding_grid import ColludingGrid
from flwr_robustcomp.simulations.engines.batch import BatchClientApp, train_batch
from flwr_robustcomp.simulations.engines.clocked_grid import ClockedGrid
from flwr_robustcomp.simulations.engines.incidents import is_refusal, traceback_of
from flwr_robustcomp.simulations.problems.base import draws_minibatches, true_labels
from flwr_robustcomp.simulations.records.caveats import absence_of_attack
from flwr_robustcomp.simulations.records.first_round import Probe
from flwr_robustcomp.simulations.records.resolved import resolved
from flwr_robustcomp.simulations.scenario import Scenario
from flwr_robustcomp.simulations.scenario.setup import (
    attacker_data,
    check_components,
    knowledge_of,
    make_strategy,
    setup_of,
)
from flwr_robustcomp.strategies.report import RoundReport
from flwr_robustcomp.wire.downlink.records import UNPACKED

_PATIENCE, _POLL = 15.0, 0.1
"""Seconds to wait for the next node to connect, and seconds between polls."""


class _CheckpointedScenario(Checkpointed):
    """A scenario's noise is seeded, so a round that is repeated gives the same replies, and must not count twice.

    Its key covers all its settings, so a difference in them comes only from a release's defaults.
    """

    _counts_replies = False
    _compares_settings = False
    __getattribute__ = object.__getattribute__  # the scenario needs these notes, even if its strategy has any


CLIENT_APP = "flwr_robustcomp.simulations.app:client_app"


def _scenario_mods(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Call ``call_next`` through the client mods of the scenario in the run config. The first mod is the outermost."""
    setup, partition = setup_of(context.run_config), int(context.node_config["partition-id"])
    for mod in reversed(setup.mods):
        call_next = functools.partial(_call_mod, mod, call_next)
    try:
        with ExitStack() as seeded:
            if setup.has_own_mods:
                seeded.enter_context(seeded_globals(setup.scenario.seed, f"node {partition}", round_=round_of(message)))
            return call_next(message, context)
    except (Exception, SystemExit) as error:
        if is_refusal(error):
            raise
        # An error reply would only be rejected, and a broken attack would look harmless.
        raised = f"node {partition} raised {in_words(error)}"
        raise NodeError(raised.replace(UNPACKED, ""), traceback_of(error).replace(UNPACKED, "")) from error


def _call_mod(mod: Mod, call_next: ClientAppCallable, message: Message, context: Context) -> Message:
    return mod(message, context, call_next)


client_app = BatchClientApp(train_batch)
server_app = ServerApp()


@client_app.train(mods=[_scenario_mods])
def train(message: Message, context: Context) -> Message:
    """Train on the node's partition from the received model, and reply with a gradient or new weights."""
    problem = setup_of(context.run_config).problem
    partition = int(context.node_config["partition-id"])
    record = message.content["arrays"]
    model = wire.shared_tensors(record) if isinstance(record, ArrayRecord) else {}
    relabel = poison_of(message) or true_labels
    if draws_minibatches(problem) and wants_full_batch(message):
        trained = problem.gradient(partition, model, relabel)
    else:
        trained = problem.train(partition, model, relabel, round_of(message))
    metrics = MetricRecord({"num-examples": problem.num_examples(partition)})
    return Message(RecordDict({"arrays": wire.to_arrays(trained), "metrics": metrics}), reply_to=message)


@server_app.main()
def main(grid: Grid, context: Context) -> None:
    """Run the server side of the simulation scenario that the run config describes.

    The run config may set ``record``, a file for the round records, and ``checkpoint``, a folder to resume from and to save the
    run in every ``checkpoint-every`` rounds.

    Raises
    ------
    ConfigurationError
        Before any message is sent, if the scenario's components are invalid or incompatible, or too few nodes connect.
    """
    scenario = Scenario.from_run_config(context.run_config)
    check_components(scenario)
    _wait_for_nodes(grid, scenario.nodes)
    path, checkpoint = (str(context.run_config.get(key, "")) for key in ("record", "checkpoint"))
    every: Any = context.run_config.get("checkpoint-every", 1)
    if not path:
        serve(grid, context, checkpoint=checkpoint or None, checkpoint_every=every)
        return
    with LoneRecorder(user_path(path)) as recorder:
        serve(grid, context, recorder, checkpoint=checkpoint or None, checkpoint_every=every)


def _wait_for_nodes(grid: Grid, wanted: int) -> None:
    """Wait for ``wanted`` nodes, and raise `ConfigurationError` if they stop arriving. Flower would wait for ever."""
    connected, since = 0, time.monotonic()
    while (now := len(list(grid.get_node_ids()))) < wanted:
        if now > connected:
            connected, since = now, time.monotonic()
        if time.monotonic() - since > _PATIENCE:
            advice = "start more, or set num-supernodes by --federation-config"
            raise ConfigurationError(
                f"nodes must be at most {connected}, the SuperNodes that are connected, got {wanted}: {advice}"
            )
        time.sleep(_POLL)


def _senders(report: RoundReport) -> list[int]:
    """Return the nodes whose updates the server has judged in a round."""
    rejected = [rejection.node_id for rejection in report.rejected if rejection.reason != Reason.ERROR_REPLY]
    return [*report.kept, *report.trimmed, *rejected]


def serve(
    grid: Grid,
    context: Context,
    observe: Callable[[RoundRecord], None] | None = None,
    *,
    checkpoint: str | Path | None = None,
    checkpoint_every: int = 1,
    run: str | None = None,
    probe: Probe | None = None,
) -> list[RoundRecord]:
    """Run the server side of a simulation scenario on a grid, and return each round's metrics and statistics.

    Parameters
    ----------
    grid : Grid
        Flower's Grid, or a simulation Grid of this package.
    context : Context
        Its run config holds the scenario, which must pass `check_components`.
    observe : callable, optional
        Called with the record of every round as it ends, round 0 (the initial model) included.
    checkpoint : str or Path, optional
        Folder to resume from and to save the run in, including ``context.state``.
    checkpoint_every : int
        Rounds between checkpoints. The last round is always saved.
    run : str, optional
        The id of the run in the checkpoint; by default the scenario's hash. If `as_checkpointed` changed the scenario, pass the
        hash from before that change.
    probe : Probe, optional
        Takes the run's fingerprint.

    Returns
    -------
    list of RoundRecord
        All rounds from 0. Rounds restored from a checkpoint are included, but not passed to ``observe``.

    Raises
    ------
    ConfigurationError
        If the checkpoint folder belongs to another scenario, or another run is using it.
    """
    name = "checkpoint_every"
    require(checkpoint_every == 1 or checkpoint is not None, name, checkpoint_every, "given with checkpoint only")
    require(type(checkpoint_every) is int and checkpoint_every >= 1, name, checkpoint_every, "an integer from 1")
    setup = setup_of(context.run_config)
    strategy = make_strategy(setup.scenario)
    strategy.history.hand_over.only_measures = True
    if probe is not None and probe.is_repeat:
        strategy.history.on_round = None
    partition_of: dict[int, int] = getattr(grid, "partition_of", {})
    byzantine = setup.scenario.byzantine_partitions
    if setup.collusion is not None:
        scenario, knowledge = setup.scenario, knowledge_of(strategy, setup.scenario.asked)
        if setup.collusion.needs_oracle:
            knowledge |= {"server": strategy, "data": attacker_data(scenario, setup.problem, setup.backdoor)}
        grid = ColludingGrid(
            grid, setup.collusion, adversary=scenario.adversary, reply=setup.problem.reply, seed=scenario.seed, **knowledge
        )
    timed, clock = setup.scenario.is_timed, ClockedGrid(grid, setup.scenario.seconds_of)
    if timed and not partition_of:
        raise ConfigurationError("node_seconds and node_mbit must be left out, except on the engines inprocess and ray")
    if partition_of and (timed or setup.scenario.asynchronous or setup.scenario.arrivals):
        grid = clock

    @functools.cache
    def resumed_at() -> float:
        return float(kept.notes[-1]["virtual_seconds"]) if kept is not None and kept.notes else 0.0

    def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
        if probe is not None:
            probe.add(server_round, arrays)
        model = wire.shared_tensors(arrays)
        metrics = setup.problem.evaluate(model)
        if (success := setup.backdoor_success(model)) is not None:
            metrics["backdoor"] = success
        record: RoundRecord = {"round": server_round, **metrics}
        if timed:
            record["virtual_seconds"] = round(resumed_at() + clock.virtual_clock(), 6)
        strategy.history.check_accuracy(server_round, metrics)  # now, so that the record gets the alarm
        reports = strategy.reports
        if reports and reports[-1].round_ == server_round:
            record |= simulated_record(reports[-1], partition_of, byzantine, rooted=setup.scenario.root_samples > 0)
            senders = [partition_of[node] for node in _senders(reports[-1]) if node in partition_of]
            record |= absence_of_attack(setup.mods, senders, server_round, setup.scenario.seed)
        (records.append if kept is None else kept.note)(record)
        if observe is not None:
            observe(record)
        seeded.close()  # a user's rule may draw from the global generators
        seeded.enter_context(seeded_globals(setup.scenario.seed, "server", round_=server_round))
        return MetricRecord(dict(metrics))

    seeded = ExitStack()
    records: list[RoundRecord] = []
    kept = None
    if checkpoint is not None:
        key, settings = (run, resolved(setup.scenario)) if run else (setup.scenario.key, None)
        kept = _CheckpointedScenario(
            strategy, user_path(checkpoint), run=key, settings=settings, every=checkpoint_every, app_state=context.state, keep=0
        )
    runner: Strategy = strategy if kept is None else kept
    with seeded:
        runner.start(grid, wire.to_arrays(setup.problem.initial()), num_rounds=setup.scenario.rounds, evaluate_fn=evaluate)
    return records if kept is None else kept.notes
