"""Hooks through which data-poisoning attacks reach a training function."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr.app import ConfigRecord, Context, Message
from torch import Tensor

from flwr_robustcomp.clients.node import LABEL_RECORD
from flwr_robustcomp.component import find_subclass
from flwr_robustcomp.construction import constructed
from flwr_robustcomp.errors import ConfigurationError

if TYPE_CHECKING:
    from flwr_robustcomp.clients.attacks import Poison


def poison_of(message: Message) -> Poison | None:
    """Return the data poisoning that a label attack attached to this message; None on honest nodes."""
    record = message.content.get(LABEL_RECORD)
    if not isinstance(record, ConfigRecord):
        return None
    from flwr_robustcomp.clients.attacks.labels import RUNNING, LabelAttack, Poison  # noqa: PLC0415 - for attackers only

    params = dict(record)
    name, seed, partition = (str(params.pop(key)) for key in ("attack", "seed", "partition"))
    running = RUNNING.get()
    if running is not None and running.name == name and running.params == params:
        return Poison(running, int(seed), int(partition))
    # The mod that marked the message has imported the class; a message never makes this process import one.
    attack = find_subclass(LabelAttack, name)  # type: ignore[type-abstract]
    if attack is None:
        raise ConfigurationError(f"label attack must be a LabelAttack that this app lists as a mod, got {name!r}")
    return Poison(constructed(attack, **params), int(seed), int(partition))


def training_labels(labels: Tensor, num_classes: int, message: Message, context: Context) -> Tensor:
    """Return the labels to train on: ``labels`` itself on an honest node, and poisoned labels under a label attack.

    ``labels`` holds integers in [0, num_classes), with at least two classes. Pass the training function's ``message`` and
    ``context``.
    """
    poison = poison_of(message)
    return labels if poison is None else poison(labels, num_classes)


def training_images(images: Tensor, message: Message) -> Tensor:
    """Return the images to train on: ``images`` itself on an honest node, with the trigger stamped under a backdoor attack.

    ``images`` has shape (n, ...) and pixels in [0, 1], in the order of the labels. Pass the training function's ``message``.
    """
    poison = poison_of(message)
    return images if poison is None else poison.stamp(images)
