"""Rounds of a scenario with a packed model, played in batches or node by node."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any

from flwr.app import Context, Message

from flwr_robustcomp.clients.state.vectors import RUN
from flwr_robustcomp.simulations import InProcessGrid, Scenario
from flwr_robustcomp.simulations.app import client_app
from flwr_robustcomp.simulations.engines.batch import BatchClientApp, train_batch
from flwr_robustcomp.simulations.scenario.setup import make_strategy
from flwr_robustcomp.wire.downlink.records import HELD
from tests.simulations.kit import SMALL, record_values, snapshot, training_messages

WIDE: dict[str, Any] = {**SMALL, "problem": {"name": "digits", "hidden": 256}}
"""A model that is large enough for the downlink to compress."""


class Counted(BatchClientApp):
    """The scenario's app, with its batches counted, or turned off: Flower's own path through the mods."""

    def __init__(self, batched: bool) -> None:
        super().__init__(self.count)
        self.__dict__.update({name: value for name, value in client_app.__dict__.items() if name != "batch"})
        self.batched = batched
        self.calls: list[bool] = []

    def count(self, messages: Sequence[Message], contexts: Sequence[Context]) -> list[Message] | None:
        replies = train_batch(messages, contexts) if self.batched else None
        self.calls.append(replies is not None)
        return replies


@dataclass
class Played:
    replies: list[Any]
    calls: list[bool]
    contexts: list[Any]
    states: list[Any]


def play_packed(scenario: Scenario, batched: bool, robbed: Collection[int] = ()) -> Played:
    """Play four rounds with a packed model; half of the nodes sleep in round 2, and some lose what they keep before it."""
    strategy = make_strategy(scenario)
    app, replies = Counted(batched), []
    with InProcessGrid(app, scenario.nodes, run_config=scenario.to_run_config()) as grid:
        contexts = [context for _, context in sorted(grid._shard._contexts.items())]
        for round_ in range(1, 5):
            asked = training_messages(scenario, grid, round_)[: 5 if round_ == 2 else None]
            model = asked[0].content.array_records["arrays"]
            answered = list(grid.send_and_receive(strategy.downlink_encoder.pack(model, asked, grid)))
            replies.append(snapshot(answered))
            list(strategy.downlink_encoder.collect(answered))  # read as it is iterated over
            for partition in robbed if round_ == 1 else ():
                del contexts[partition].state[HELD]
    states = [[(key, key == RUN or record_values(record)) for key, record in context.state.items()] for context in contexts]
    return Played(replies, app.calls, [context.state for context in contexts], states)
