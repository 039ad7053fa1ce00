"""PAGE's estimator: what it replies with, when it asks for all examples, and that no loss spoils it."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from flwr_robustcomp import from_arrays, to_arrays
from flwr_robustcomp.clients import PAGE, wants_full_batch
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.randomness import generator
from flwr_robustcomp.wire.old_api_records import FIT_MODEL
from tests.support.apps import node, replied, request

EXAMPLES = torch.from_numpy(np.random.default_rng(0).standard_normal((8, 3)))
P = 0.3


def gradient(w: Tensor, rows: Tensor) -> Tensor:
    """Of the mean of (<a, w> - 1)^4 / 4, whose Hessian changes with w."""
    return ((rows @ w - 1) ** 3) @ rows / len(rows)


def by_numpy() -> int:
    return int(np.random.randint(8))  # noqa: NPY002


def by_torch() -> int:
    return int(torch.randint(8, ()))


class Client:
    """An app that draws one example a call, from a global generator, as a user's would; and what it was asked."""

    def __init__(
        self, page: PAGE, draw: Callable[[], int] = by_torch, *, weights: bool = False, examples: Tensor = EXAMPLES
    ) -> None:
        self.app, self.context = ClientApp(mods=[page]), node()
        self.calls: list[tuple[Tensor, Tensor]] = []  # w and the rows that it trained on

        @self.app.train()
        def _train(message: Message, context: Context) -> Message:
            record = message.content["arrays"]
            assert isinstance(record, ArrayRecord)
            w = from_arrays(record)["w"]
            rows = (examples if wants_full_batch(message) else examples[draw()][None]).to(w.dtype)
            self.calls.append((w, rows))
            found = gradient(w, rows)
            content = RecordDict(
                {"arrays": to_arrays({"w": w - found if weights else found}), "metrics": MetricRecord({"n": 1})}
            )
            return Message(content, reply_to=message)

    def ask(self, w: Tensor, round_: int) -> Tensor:
        """Return the update that it replies with."""
        self.calls = []
        return from_arrays(replied(self.app(request({"w": w}, round_=round_), self.context)))["w"]


def is_heads(round_: int) -> bool:
    return generator(0, "page", round_=round_).random() < P


@pytest.mark.parametrize("draw", [by_numpy, by_torch, lambda: random.randrange(8)], ids=["numpy", "torch", "python"])
@pytest.mark.parametrize("weights", [False, True], ids=["update", "weights"])
def test_it_is_the_recursion(draw: Callable[[], int], weights: bool) -> None:
    client, rng = (
        Client(PAGE(P, reply="weights" if weights else "update", rewind=True), draw, weights=weights),
        np.random.default_rng(1),
    )
    h, last, kinds = torch.zeros(3), torch.zeros(3), set()
    for round_ in range(1, 20):
        w = torch.from_numpy(rng.standard_normal(3))
        found = client.ask(w, round_)
        full = round_ == 1 or is_heads(round_)
        kinds.add(full)
        if full:
            assert len(client.calls) == 1
            h = gradient(w, EXAMPLES)
        else:
            (now, drawn), (before, again) = client.calls
            assert torch.equal(now, w) and torch.equal(before, last) and torch.equal(drawn, again)
            h = h + gradient(w, drawn) - gradient(last, drawn)
        assert torch.allclose(w - found if weights else found, h, atol=1e-9)
        last = w
    assert kinds == {True, False}


@pytest.mark.slow
@given(events=st.lists(st.sampled_from(["round", "restart", "backup", "not finite"]), max_size=12))
def test_h_belongs_to_its_model_whatever_happens(events: list[str]) -> None:
    """With one example, h is exact wherever the difference is taken from the model that h belongs to."""
    client = Client(PAGE(0.01, reply="update"), draw=lambda: 0, examples=EXAMPLES[:1])
    rng, backup = np.random.default_rng(2), RecordDict()
    for round_, event in enumerate(events, start=1):
        if event == "restart":
            client.context.state = RecordDict()
        elif event == "backup":
            client.context.state, backup = backup, RecordDict(dict(client.context.state))
        w = torch.from_numpy(rng.standard_normal(3))
        if event == "not finite":
            client.ask(w * torch.inf, round_)
        else:
            assert torch.allclose(client.ask(w, round_), gradient(w, EXAMPLES[:1]), atol=1e-9)


def test_all_nodes_have_one_coin_and_another_model_begins_anew() -> None:
    here, there = (Client(PAGE(P, reply="update")) for _ in range(2))
    there.context = node(partition=5)
    for round_ in range(1, 12):
        for client in (here, there):
            client.ask(torch.ones(3, dtype=torch.float64), round_)
            assert len(client.calls) == (1 if round_ == 1 or is_heads(round_) else 2)
    tails = next(round_ for round_ in range(12, 99) if not is_heads(round_))
    here.ask(torch.ones(3), tails)  # in single precision
    assert len(here.calls) == 1 and len(here.calls[0][1]) == len(EXAMPLES)


@pytest.mark.parametrize("probability", [0.0, -0.1, 1.1, float("nan")])
def test_what_is_no_probability_is_refused(probability: float) -> None:
    with pytest.raises(ConfigurationError, match=r"probability must be in \(0, 1\]"):
        PAGE(probability)


def test_a_server_of_the_old_api_is_refused() -> None:
    message: Any = request({"w": torch.zeros(3)})
    message.content = RecordDict({FIT_MODEL: to_arrays({"w": torch.zeros(3)}), "fitins.config": ConfigRecord()})
    with pytest.raises(ConfigurationError, match="new API"):
        PAGE(0.5)(message, node(), lambda message, context: message)


def test_running_statistics_are_those_of_the_current_model():
    app, context = ClientApp(mods=[PAGE(1e-9, reply="weights")]), node()

    @app.train()
    def _train(message, context):
        statistics = torch.full((3,), 1.0 if wants_full_batch(message) else 2.0)
        arrays = {"w": torch.ones(3), "bn/moving_mean": statistics, "bn/moving_variance": statistics}
        return Message(RecordDict({"arrays": to_arrays(arrays), "metrics": MetricRecord({"n": 1})}), reply_to=message)

    model = {"w": torch.zeros(3), "bn/moving_mean": torch.zeros(3), "bn/moving_variance": torch.ones(3)}
    app(request(model, round_=1), context)
    assert from_arrays(replied(app(request(model, round_=2), context)))["bn/moving_variance"].tolist() == [2.0] * 3
