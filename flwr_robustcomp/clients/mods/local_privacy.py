"""Local differential privacy: a mod that clips and noises a node's updates, with one budget for all of its rounds."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import cast

import numpy as np
import torch
from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.clientapp.typing import ClientAppCallable
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.clients.exchange import Exchange, TrainingMod
from flwr_robustcomp.clients.node import array_records, is_training, partition_of, round_of
from flwr_robustcomp.clients.state.folder import OPEN_FOLDER
from flwr_robustcomp.clients.state.privacy_ledger import ledgers_of, spend
from flwr_robustcomp.clients.update import Reply, dense_update, packed_names, with_update
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.privacy import noise_for, privacy_spent
from flwr_robustcomp.randomness import generator, secret_gaussians
from flwr_robustcomp.wire.flower.supernode import is_deployed
from flwr_robustcomp.wire.privacy import REPLIES_RECORD

__all__ = ["LocalPrivacy"]

_BLOCK = 1 << 20
"""The number of coordinates for which noise is drawn at once."""


class LocalPrivacy(TrainingMod):
    """A mod that clips the update, adds Gaussian noise, and refuses to reply once the node's budget is spent.

    Parameters
    ----------
    epsilon : float
        The total privacy budget of this node, positive. Infinity clips without noise, which is not private.
    replies : int
        The number of replies that the budget covers, at least 1. A deployed node counts them across runs and restarts. A
        simulated one counts them for one run, unless it has a state folder.
    clipping_norm : float
        C, the l2 norm to which updates are clipped; positive.
    delta : float
        In (0, 1).
    seed : int, optional
        For reproducible simulations only, since anyone who can predict the noise can remove it: a deployed node refuses it. By
        default the noise comes from the operating system.
    reply, key
        As for `CompressionMod`.

    Raises
    ------
    ConfigurationError
        At construction for a bad parameter. In a round if the budget is spent, if the ledger cannot be written, if the model
        has non-floating arrays, or if this mod is listed before the compression mod.

    Notes
    -----
    *Guarantee.* The arrays of all replies together are (epsilon, delta)-differentially private for any two data sets of the
    node, against the server, other nodes and eavesdroppers. This is the Gaussian mechanism (Dwork and Roth 2014, appendix A),
    with exactly calibrated noise (`theory.noise_for`).

    *Further ArrayRecords* of a training reply, such as control variates, are clipped jointly with the update and get the same
    noise level. Other replies may only hold arrays that the server sent.

    *The ledger* is ``privacy-spent.txt``, or ``privacy-spent-N.txt`` for ``partition-id`` N. It lies under
    ``robustcomp-privacy`` in Flower's home, or in the state folder if the node's config names one; then both count. SuperNodes
    with the same folder and the same ``partition-id``, or none, share one budget. The ledger records what each reply has spent,
    over all runs, apps and settings. A damaged ledger, or one in a newer format, stops the node's replies; deleting it resets
    the budget. Each reply tells the server the epsilon that the node has spent in all.

    *Normalisation statistics* get noise too. A running variance that the noise would make negative stays unchanged.

    *List this mod last.* Compression, momentum and error feedback are then post-processing, which costs no privacy (Dwork and
    Roth 2014, proposition 2.1).

    *Not covered:* metrics, ConfigRecords, whether there is a reply, and the initial model that the old API's ``get_parameters``
    returns. The proof assumes real numbers, and floating-point rounding can leak information (Mironov 2012); sign compression
    keeps such low-order digits only in its scales.

    *Flower's* ``LocalDpMod`` can replace this mod, but its ``epsilon`` is per reply and proven only below 1, and its
    ``sensitivity`` must be 2 C.

    A non-finite update is replaced by zero, because an error would reveal it.

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from flwr_robustcomp import CompressionMod, Drive
    >>> from flwr_robustcomp.clients import LocalPrivacy
    >>> private = LocalPrivacy(epsilon=8.0, replies=20, clipping_norm=0.5)
    >>> app = ClientApp(mods=[CompressionMod(Drive()), private])
    >>> round(private.deviation, 2)
    2.68
    """

    record = REPLIES_RECORD
    """Name of the ConfigRecord in `Context.state` that counts the node's replies."""

    needs_model = True  # the reply would leave without noise

    def __init__(
        self,
        *,
        epsilon: float,
        replies: int,
        clipping_norm: float,
        delta: float = 1e-5,
        reply: Reply = "weights",
        seed: int | None = None,
        key: str | None = None,
    ) -> None:
        super().__init__(reply, (), key)  # no array travels without noise
        require(0 < clipping_norm < math.inf, "clipping_norm", clipping_norm, "positive and finite")
        self.clipping_norm = clipping_norm
        self.replies = replies
        self.delta = delta
        self.seed = seed
        self.deviation = clipping_norm * noise_for(epsilon, replies, delta)
        """Standard deviation of the noise in each coordinate."""
        self.cost = (clipping_norm / self.deviation) ** 2 if self.deviation else 0.0
        """What one reply is charged: (C / deviation)², which adds up over replies. Zero without noise."""

    def __call__(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Clip and noise a training reply; raise if another kind of reply holds arrays that the server did not send."""
        if is_training(message) or message.metadata.message_type == "get_parameters":
            return super().__call__(message, context, call_next)

        def checked(request: Message, context: Context) -> Message:
            received = [array for record in array_records(request.content).values() for array in record.values()]
            answer = call_next(request, context)
            for name, record in array_records(answer.content).items() if answer.has_content() else ():
                if not all(any(wire.same_bytes(array, sent) for sent in received) for array in record.values()):
                    kind = request.metadata.message_type
                    raise ConfigurationError(f"LocalPrivacy adds noise in training only: remove {name!r} from the {kind} reply")
            return answer

        return super().__call__(message, context, checked)

    def rewrite(self, exchange: Exchange, context: Context) -> None:
        """Charge the reply to the privacy budget, clip the update, and add Gaussian noise."""
        layout = exchange.layout
        if packed_names(exchange.arrays, layout):
            raise ConfigurationError(
                "mods must list LocalPrivacy after the compression, which packs what is private already: "
                "ClientApp(mods=[CompressionMod(...), LocalPrivacy(...)]), got it before"
            )
        if layout.uncompressed:
            named = ", ".join(f"array {slot.name!r}" for slot in layout.uncompressed[:8])
            raise ConfigurationError(f"the model must hold floating arrays alone for LocalPrivacy, got {named}: use GroupNorm")
        further = _further_arrays(exchange)
        spent = self._spend(context)  # first: an attempt that fails later may have revealed something
        exchange.answer.content.update(self.account(spent))
        x, buffers = dense_update(layout, exchange.model, exchange.arrays, self.reply)
        parts = [x, *(tensor.reshape(-1) for record in further.values() for tensor in record.values())]
        joint = torch.cat(parts) if further else x
        self.release(joint[None], [self.generator(self.seed, round_of(exchange.message), partition_of(context))])
        noisy = iter(torch.split(joint, [len(part) for part in parts]))
        x = next(noisy).to(x.dtype)
        if self.deviation and self.reply == "weights":
            _keep_variances_positive(x, exchange)
        exchange.write(with_update(layout, exchange.model, x, buffers, self.reply))
        for key, record in further.items():
            tensors = {name: next(noisy).reshape(tensor.shape).to(tensor.dtype) for name, tensor in record.items()}
            exchange.answer.content[key] = wire.to_arrays(tensors)

    def _spend(self, context: Context) -> float:
        """Count one reply in `Context.state`, and in the node's ledger if it has one; return the cost of all its replies."""
        counted = self.counted(context.state)
        earlier = cast(int, counted["replies"]) - 1
        total = 0.0
        if self.deviation:
            if self.seed is not None and is_deployed():  # the message goes to the server, so it omits the seed
                raise ConfigurationError("seed of LocalPrivacy must be None on a deployed node: seeded noise can be removed")
            ledgers = ledgers_of(OPEN_FOLDER.get(), context.node_config.get("partition-id"))
            total = self.cost * (earlier + 1)
            if ledgers:
                total = spend(ledgers[0], self.cost, self.replies, earlier=earlier, others=ledgers[1:])
        context.state[self.record] = counted
        return total

    def account(self, spent: float) -> dict[str, ConfigRecord]:
        """Return the record that tells the server the epsilon of a total `cost` of ``spent``; none without noise."""
        return wire.privacy.records(privacy_spent(spent**-0.5, 1, self.delta), self.delta) if spent else {}

    def counted(self, state: RecordDict) -> ConfigRecord:
        """Return the node's reply counter increased by one, as a record to store; raise if the privacy budget is spent."""
        kept = state.config_records.get(self.record)
        given = 0 if kept is None else kept.get("replies")
        if not isinstance(given, int) or not 0 <= given < self.replies:
            raise ConfigurationError(
                f"this node replies {self.replies} times for its epsilon, and has done so: its budget is spent"
            )
        return ConfigRecord({"replies": given + 1})

    @staticmethod
    def generator(seed: int | None, round_: int, partition: int) -> np.random.Generator | None:
        """Return the noise generator for one node and round; None if there is no seed, so that OS randomness is used."""
        return None if seed is None else generator(seed, "privacy", round_=round_, partition=partition)

    def release(self, rows: Tensor, rngs: Sequence[np.random.Generator | None]) -> None:
        """Clip and noise a batch of updates in place, without Flower messages and without charging the budget.

        ``rows`` has shape (k, d), in working precision, and ``rngs`` has one `generator` per row.
        """
        for row, rng in zip(rows, rngs, strict=True):
            length = float(torch.linalg.vector_norm(row, dtype=torch.float64))
            if not math.isfinite(length):
                row.zero_()
            elif length > self.clipping_norm:
                row.mul_(self.clipping_norm / length)
            if self.deviation == 0:
                continue
            for part in row.split(_BLOCK):
                noise = secret_gaussians(len(part)) if rng is None else rng.standard_normal(len(part))
                part.add_(torch.from_numpy(noise).mul_(self.deviation))


def _keep_variances_positive(x: Tensor, exchange: Exchange) -> None:
    """Leave a running variance as it was where the noisy update x would make it negative; this costs no privacy."""
    for slot in exchange.layout.compressed:
        if slot.name in exchange.values.roles.variances:
            step = x[slot.start : slot.stop]
            step[step >= exchange.model[slot.name].reshape(-1)] = 0


def _further_arrays(exchange: Exchange) -> dict[str, dict[str, Tensor]]:
    """Return the reply's ArrayRecords other than the model, as tensors; `ConfigurationError` for a non-floating array."""
    records = array_records(exchange.answer.content)
    further = {key: wire.from_arrays(record) for key, record in records.items() if key != exchange.key}
    for key, record in further.items():
        for name, tensor in record.items():
            require(tensor.is_floating_point(), f"array {name!r} of {key!r}", tensor.dtype, "floating for LocalPrivacy")
    return further
