"""Local differential privacy: a mod that clips and noises a node's updates, and the ledger of its budget across runs."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO, cast
from urllib.parse import quote

import numpy as np
import torch
from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.clientapp.typing import ClientAppCallable
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp._internal.files import PRIVATE_FILE, make_private, open_own, open_regular
from flwr_robustcomp.clients.exchange import Exchange, TrainingMod
from flwr_robustcomp.clients.node import array_records, is_training, partition_of, round_of
from flwr_robustcomp.clients.node_config import STATE_FOLDER
from flwr_robustcomp.clients.state.folder import OPEN_FOLDER
from flwr_robustcomp.clients.update import Reply, dense_update, packed_names, with_update
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.privacy import noise_for, privacy_spent
from flwr_robustcomp.randomness import generator, secret_gaussians
from flwr_robustcomp.wire.flower.supernode import flower_home, is_deployed
from flwr_robustcomp.wire.privacy import REPLIES_RECORD

_IN_HOME = "robustcomp-privacy"
"""The ledgers' folder in Flower's home. It lies apart from the state files, which may be deleted."""

_FORMAT = 1
"""The format version of the file that records a node's spent privacy budget. Files that state no version are accepted."""

_FORMAT_LINE = re.compile(rb"format ([0-9]{1,9})\n")


def ledger_path(folder: Path, partition: object | None) -> Path:
    """Return the path of the file that records a node's spent privacy budget; ``partition`` is its partition id, if any.

    The name omits the run, the app and the node id, because the server chooses them and could thereby reset the budget. It also
    omits the SuperNode's address and the rest of its config, which may change while the data stay.
    """
    suffix = "" if partition is None else f"-{quote(str(partition), safe='')}"
    return folder / f"privacy-spent{suffix}.txt"


def ledgers_of(state_folder: Path | None, partition: object | None) -> list[Path]:
    """Return the ledgers that count for a node, and first the one to write. A simulated node has none without a state folder.

    A deployed node's ledger in Flower's home always counts, so that naming a state folder gives no new budget.
    """
    folders = [] if state_folder is None else [state_folder]
    if is_deployed():
        try:
            folders.append(flower_home() / _IN_HOME)
        except RuntimeError:
            if not folders:
                raise ConfigurationError(f"the privacy ledger needs a home folder: set FLWR_HOME or {STATE_FOLDER}") from None
    return [ledger_path(folder, partition) for folder in folders]


def spend(path: Path, cost: float, replies: int, *, earlier: int = 0, others: Sequence[Path] = ()) -> float:
    """Add one reply's cost to the ledger, the file that records a node's spent privacy budget, before the reply is sent.

    Parameters
    ----------
    path : Path
        The ledger: a format line, then the cost of each reply on a line.
    cost : float
        (clipping norm / noise standard deviation)^2. These costs add up under composition (Dong, Roth and Su 2022), so replies
        made with other settings are counted correctly.
    replies : int
        The budget, in replies of this cost.
    earlier : int
        Replies that the node gave before it had a ledger.
    others : sequence of Path
        Ledgers that count too if they exist, and are not written.

    Returns
    -------
    float
        The total cost in all these ledgers, with this reply's.

    Raises
    ------
    ConfigurationError
        If the budget is spent, or the ledger has a newer format or cannot be read or written.
    """
    budget = cost * replies * (1 + 1e-9)
    elsewhere = 0.0
    try:
        for other in filter(os.path.exists, others):
            if other.resolve() != path.resolve():
                with open_regular(other) as reader:
                    elsewhere += _total(reader, other.name)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open_own(path, append=True, mode=PRIVATE_FILE) as writer, open_regular(path) as reader:
            make_private(path)
            if (spent := _total(reader, path.name)) + cost <= budget - elsewhere:
                lines = f"{cost!r}\n".encode() * (1 if spent else 1 + earlier)
                writer.write(lines if spent else f"format {_FORMAT}\n".encode() + lines)
                os.fsync(writer.fileno())
                if (total := _total(reader, path.name) + elsewhere) <= budget:  # a concurrent run may have written, too
                    return total
    except ConfigurationError:
        raise
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"the privacy ledger {path.name} must be intact and writable, got: {error}") from error
    raise ConfigurationError(f"this node's budget is spent: its ledger {path.name} counts the replies of all runs")


def _total(file: BinaryIO, name: str) -> float:
    file.seek(0)
    lines = [(line, _FORMAT_LINE.fullmatch(line)) for line in file]  # two runs that begin at once both state the format
    if (newest := max((int(stated[1]) for _, stated in lines if stated), default=0)) > _FORMAT:
        raise ConfigurationError(
            f"the format of the privacy ledger {name} must be at most {_FORMAT}, got {newest}: upgrade the package"
        )
    costs = [float(line) if line.endswith(b"\n") else math.nan for line, stated in lines if not stated]
    if not all(cost > 0 for cost in costs):
        raise ValueError("a line that is incomplete or not positive")
    return math.fsum(costs)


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
