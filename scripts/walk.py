"""`python -m scripts.walk`: how many calls of this package's functions a reply takes, in how many files, on either side.

Who wants to know what happens to a reply follows these calls, and a round of thousands of replies pays for each of them. They
are counted and not timed: the figures are the same on every machine. ``--list`` names the functions.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import CodeType, FrameType, TracebackType
from typing import Any, Self

import torch
from flwr.app import ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.typing import ClientAppCallable

import flwr_robustcomp
from flwr_robustcomp import wire
from flwr_robustcomp.clients import CompressionMod
from flwr_robustcomp.compressors import Drive, L1Sign
from flwr_robustcomp.simulations import InProcessGrid
from flwr_robustcomp.simulations.runs.run import quiet_flower
from flwr_robustcomp.strategies import CompressedStrategy, NormThreshold, RobustCompressed

__all__ = ["Walk", "main", "walk"]

_PACKAGE = f"{Path(flwr_robustcomp.__file__).parent}/"
_COMPREHENSIONS = {"<listcomp>", "<dictcomp>", "<setcomp>", "<genexpr>"}

_ALONE: dict[str, Any] = {"min_train_nodes": 1, "min_available_nodes": 1}

CASES: dict[str, Callable[[], tuple[CompressionMod, CompressedStrategy]]] = {
    "the recipe, Drive": lambda: (
        CompressionMod(Drive()),
        RobustCompressed(compressor=Drive(), seed=0, **_ALONE),
    ),
    "NormThreshold, L1Sign": lambda: (
        CompressionMod(L1Sign()),
        NormThreshold(compressor=L1Sign(), trim=0, **_ALONE),
    ),
}

LEAST = {"the recipe, Drive": 5, "NormThreshold, L1Sign": 1}
"""How many replies a round needs."""


@dataclass
class Walk:
    """Counts the calls of this package's functions while it is entered.

    Attributes
    ----------
    calls : Counter of CodeType
        How often each function was called. Comprehensions are none, and not every Python calls them.
    """

    calls: Counter[CodeType] = field(default_factory=Counter)

    def __enter__(self) -> Self:
        """Begin to count."""
        sys.setprofile(self._see)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        """Stop counting."""
        sys.setprofile(None)

    def _see(self, frame: FrameType, event: str, argument: Any) -> None:
        code = frame.f_code
        if event == "call" and code.co_filename.startswith(_PACKAGE) and code.co_name not in _COMPREHENSIONS:
            self.calls[code] += 1

    @property
    def files(self) -> set[str]:
        """The files that these functions stand in, as paths in the package."""
        return {code.co_filename.removeprefix(_PACKAGE) for code in self.calls}

    def __str__(self) -> str:
        return f"{self.calls.total()} in {len(self.files)}"


def walk(case: str, nodes: int, rounds: int) -> tuple[list[Walk], list[Walk]]:
    """Run some rounds.

    Parameters
    ----------
    case : str
        One of `CASES`.
    nodes : int
        How many reply.
    rounds : int
        How many rounds.

    Returns
    -------
    (list of Walk, list of Walk)
        Of each round, the calls of the first node's mod, and those of ``aggregate_train``.
    """
    mod, strategy = CASES[case]()
    client, server = [Walk() for _ in range(rounds)], [Walk() for _ in range(rounds)]
    calls = iter(range(rounds * nodes))

    def counted(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        round_, node = divmod(next(calls), nodes)
        if node:
            return mod(message, context, call_next)
        with client[round_]:
            return mod(message, context, call_next)

    app = ClientApp(mods=[counted])

    @app.train()
    def train(message: Message, context: Context) -> Message:
        arrays = message.content.array_records["arrays"]
        seen = sys.getprofile()
        sys.setprofile(None)  # what a user's app does is not this package's
        partition = int(context.node_config["partition-id"])
        moved = {name: array * 0.9 - 0.01 * (partition + 1) for name, array in wire.from_arrays(arrays).items()}
        content = RecordDict({"arrays": wire.to_arrays(moved), "metrics": MetricRecord({"num-examples": 8, "loss": 0.5})})
        reply = Message(content, reply_to=message)
        sys.setprofile(seen)
        return reply

    arrays = wire.to_arrays({"weight": torch.linspace(-1, 1, 1000).reshape(10, 100), "bias": torch.ones(10)})
    with quiet_flower(), InProcessGrid(app, nodes) as grid:
        for round_ in range(rounds):
            messages = strategy.configure_train(round_ + 1, arrays, ConfigRecord({"server-round": round_ + 1}), grid)
            replies = list(grid.send_and_receive(messages))
            with server[round_]:
                model, _ = strategy.aggregate_train(round_ + 1, replies)
            if model is None:
                raise RuntimeError(f"{case}: round {round_ + 1} left the model as it is")
            arrays = model
    return client, server


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(prog="python -m scripts.walk", description="Count calls and files for each reply.")
    parser.add_argument("--list", action="store_true", help="name the functions of the third round")
    options = parser.parse_args()
    print("calls and files | first round | third round")
    listed: dict[str, Walk] = {}
    for case, nodes in LEAST.items():
        (client, least), (_, some), (_, more) = walk(case, nodes, 3), walk(case, 10, 3), walk(case, 11, 3)
        further = [Walk(b.calls - a.calls) for a, b in zip(some, more, strict=True)]
        replies = "a reply" if nodes == 1 else f"{nodes} replies"
        for what, found in {"client": client, f"server, {replies}": least, "server, each further reply": further}.items():
            print(f"{case}, {what} | {found[0]} | {found[2]}")
            listed[f"{case}, {what}"] = found[2]
    for title, walked in listed.items() if options.list else ():
        print(f"\n{title}: {walked}")
        for code, count in walked.calls.items():
            print(f"{count:5} {code.co_filename.removeprefix(_PACKAGE)}:{code.co_firstlineno} {code.co_qualname}")


if __name__ == "__main__":
    main()
