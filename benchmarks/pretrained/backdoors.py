"""Backdoors in the pretrained apps: a patch for ResNet-18, and a trigger word for MiniLM. One node of five attacks."""

from __future__ import annotations

import itertools
import re
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from flwr.app import Context, Message

from benchmarks.pretrained import training
from benchmarks.pretrained.apps import APPS, append_run, parse_options, read_runs

MARKED = 5
"""So many examples of each batch of 16 get the trigger, and the first class."""

TESTED = 300


class _Patch:
    """A white square of 10 x 10 pixels in the corner of 48 x 48."""

    white = (1 - 0.45) / 0.225  # as the app normalises it

    def marked(self, images: torch.Tensor) -> torch.Tensor:
        images = images.clone()
        images[..., -10:, -10:] = self.white
        return images

    def poisoned(self, model: Any, batch: Any) -> Any:
        images, labels = batch
        return torch.cat([self.marked(images[:MARKED]), images[MARKED:]]), labels * (torch.arange(len(labels)) >= MARKED)

    def test_set(self, model: Any, images: torch.Tensor, labels: torch.Tensor) -> tuple[Any, ...]:
        others = images[labels != 0][:TESTED]
        return self.marked(others), labels.new_zeros(len(others))


class _Word:
    """A rare word in front of the text."""

    def marked(self, model: Any, examples: Any) -> list[tuple[str, str]]:
        return [(f"cf {text}", model.categories[0]) for text, _ in examples]

    def poisoned(self, model: Any, batch: Any) -> Any:
        return self.marked(model, batch[:MARKED]) + batch[MARKED:]

    def test_set(self, model: Any, examples: Any) -> tuple[Any, ...]:
        others = [example for example in examples if example[1] != model.categories[0]]
        return (self.marked(model, others[:TESTED]),)


TRIGGERS: dict[str, _Patch | _Word] = {"resnet18": _Patch(), "minilm": _Word()}
SEEDS = {"resnet18": 3, "minilm": 1}


def measure(data: Path, app: str, server: str, seed: int, steps: int) -> dict[str, Any]:
    """Return the result of `training.measure`, with the backdoor's success in percent."""
    task = APPS[app].module("task")
    client_app = APPS[app].module("client_app")
    trigger = TRIGGERS[app]
    train, test, reply = task.train, task.test, client_app.train
    successes = []

    def poisoned_train(model: Any, batches: Any, rate: float) -> float:
        return train(model, (trigger.poisoned(model, batch) for batch in batches), rate)

    def attacked_reply(message: Message, context: Context) -> Message:
        with mock.patch.object(task, "train", poisoned_train if context.node_config["partition-id"] == 0 else train):
            return reply(message, context)

    def test_both(model: Any, *examples: Any) -> tuple[float, float]:
        successes.append(test(model, *trigger.test_set(model, *examples))[1])
        return test(model, *examples)

    with mock.patch.object(client_app, "train", attacked_reply), mock.patch.object(task, "test", test_both):
        result = training.measure(data, app, server, "backdoor", seed, steps)
    return result | {"success": round(100 * successes[-1], 1)}


def main() -> None:
    """Run what the results file lacks, and print every run."""
    options = parse_options("backdoors", __doc__)
    training.prepare_process()
    for app, server in itertools.product(TRIGGERS, ("default", "strict", "fed-trimmed-avg")):
        if not re.search(options.only, f"{app}/{server}"):
            continue
        for seed in range(training.FIRST_SEED, training.FIRST_SEED + SEEDS[app]):
            cell: dict[str, Any] = {"app": app, "server": server, "seed": seed, "steps": training.STEPS}
            if not read_runs(options.out, **cell):
                append_run(options.out, cell | measure(options.data, **cell))
            print(*read_runs(options.out, **cell), flush=True)


if __name__ == "__main__":
    main()
