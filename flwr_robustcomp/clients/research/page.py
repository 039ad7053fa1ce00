"""PAGE, a variance-reduced estimator of the full gradient from minibatches (Li, Bao, Zhang and Richtarik 2021)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext

from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.clientapp.typing import ClientAppCallable
from torch import Tensor

from flwr_robustcomp.clients.exchange import Exchange, TrainingMod
from flwr_robustcomp.clients.node import array_records, round_of, seed_of
from flwr_robustcomp.clients.old_api import is_old
from flwr_robustcomp.clients.state.folder import in_memory
from flwr_robustcomp.clients.state.vectors import NodeVector
from flwr_robustcomp.clients.update import Reply, dense_update, with_update
from flwr_robustcomp.compressors.coding.values import is_finite
from flwr_robustcomp.compressors.packing.layout import DEFAULT_UNCOMPRESSED
from flwr_robustcomp.errors import ConfigurationError, require
from flwr_robustcomp.randomness import forked_torch, generator, global_random_state, set_global_random_state, torch_random_state
from flwr_robustcomp.wire.flower import LOG, addressed
from flwr_robustcomp.wire.flower.containers import records_in

FULL_BATCH = "full-batch"
"""The config key by which PAGE asks the training function for a full-batch gradient."""

_ESTIMATE = NodeVector("robustcomp.page", "h", "PAGE's estimate")
"""The state entry for PAGE's gradient estimate h, which a node keeps between rounds."""

_MODEL = "robustcomp.page.model"
"""Name of the ArrayRecord in `Context.state` with the model at which PAGE's gradient estimate was computed."""

_OTHER_MINIBATCH = (
    "PAGE needs the same minibatch twice, and training draws from a global generator. Seed the minibatch by the round and set "
    "rewind=False, or set rewind=True if training adds no privacy noise"
)


class PAGE(TrainingMod):
    """A mod that sends a variance-reduced estimate h_t of the full gradient instead of a minibatch gradient.

    In most rounds it calls the training function twice, at the current model w_t and at the previous one. F_i is node i's loss.

    Parameters
    ----------
    probability : float
        p in (0, 1], the probability of a full-batch round, in which all nodes send h_t = grad F_i(w_t). Other rounds send
        h_{t-1} + grad F_iB(w_t) - grad F_iB(w_{t-1}), with one minibatch B for both gradients. Choose p near the batch size
        divided by the node's number of examples; both kinds of round then cost about the same on average.
    reply : {"weights", "update"}
        As for `CompressionMod`. The update after several local steps is treated as a gradient.
    uncompressed : sequence of str
        As for `CompressionMod`; batch statistics are those at w_t.
    seed : int, optional
        The seed that picks the full-batch rounds, equal on all nodes; by default the run config's ``seed``, else 0.
    key : str, optional
        As for `CompressionMod`.
    rewind : bool, optional
        True rewinds the global generators of Python, NumPy and torch, on every device, before the second call. Never set it
        where training or an inner mod adds privacy noise, as Opacus and ``LocalDpMod`` do: the noise would cancel. False and
        None do not rewind; None warns if training draws from these generators.

    Raises
    ------
    ConfigurationError
        For a value out of range; in a round for a server of Flower's old API, which cannot ask a node twice.

    Notes
    -----
    With unbiased compressors and `strategies.ByzEF21` this is Byz-DASHA-PAGE (Rammal et al. 2024). By its theorem
    (`theory.ByzDashaPage`), minibatch noise leaves no error floor, even with a constant step size.

    *The training function* is called twice in a minibatch round, and must draw the same minibatch both times: seed it by the
    round, or use ``rewind``. It should use all examples if `wants_full_batch` is true. Otherwise h_t is only a minibatch
    gradient in full-batch rounds.

    *Lost replies are harmless*, because h is stored with the model at which it was computed. A node without a stored h computes
    a full-batch gradient: in its first round, after a restart, or after a non-finite gradient.

    *Full-batch rounds are predictable* to anyone who knows the seed, which the theorem does not allow for.

    *Cost.* Two model-sized vectors in `Context.state`. List this mod last, next to `ClientMomentum`. If `LocalPrivacy` follows
    it, each training call counts as a reply.

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from flwr_robustcomp import CompressionMod, RandomK
    >>> from flwr_robustcomp.clients import PAGE
    >>> app = ClientApp(mods=[CompressionMod(RandomK(ratio=0.1, unbiased=True)), PAGE(0.1)])
    """

    def __init__(
        self,
        probability: float,
        *,
        reply: Reply = "weights",
        uncompressed: Sequence[str] = DEFAULT_UNCOMPRESSED,
        seed: int | None = None,
        key: str | None = None,
        rewind: bool | None = None,
    ) -> None:
        require(0 < probability <= 1, "probability", probability, "in (0, 1]")
        super().__init__(reply, uncompressed, key)
        self.probability = probability
        self.seed = seed
        self.rewind = rewind
        self._warned = False

    def __call__(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Run the node's training once or twice, and reply with the gradient estimate h; refuse the old API."""
        if is_old(message):
            raise ConfigurationError("PAGE needs a server of Flower's new API: this one's messages have that of the old API")
        return super().__call__(message, context, call_next)

    def train(self, message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        """Train, and reply with PAGE's gradient estimate.

        It is a full-batch gradient, or the last estimate plus the change in one minibatch's gradient since the last model.
        """
        last = context.state.get(_MODEL)
        if not isinstance(last, ArrayRecord) or not _fits(last, message) or self._is_full(message, context):
            return super().train(_asking_for_all(message), context, call_next)
        with _rewound() if self.rewind else nullcontext():
            answer = self.ask(message, context, call_next)
        if answer.has_error():
            return answer
        now = self.exchange(message, answer)
        kept = _ESTIMATE.load(context.state, now.layout.dim, now.layout.working_dtype)
        if kept is None:  # stored by an app with other uncompressed arrays
            return super().train(_asking_for_all(message), context, call_next)
        earlier = addressed(RecordDict({**message.content, now.received: ArrayRecord(dict(in_memory(last)))}), message.metadata)
        with self._warning_of_draws():  # around the second call, because the first may have initialised a GPU
            answer = self.ask(earlier, context, call_next)
        if answer.has_error():
            return answer
        before = self.exchange(earlier, answer)

        x, buffers = dense_update(now.layout, now.model, now.arrays, self.reply)
        x.sub_(dense_update(before.layout, before.model, before.arrays, self.reply)[0]).add_(kept)
        now.write(with_update(now.layout, now.model, x, buffers | self.exact_arrays(now), self.reply))
        _keep(x, now, context)
        return now.answer

    def rewrite(self, exchange: Exchange, context: Context) -> None:
        """Store the reply's full-batch gradient as the node's new gradient estimate, and leave the reply unchanged."""
        _keep(dense_update(exchange.layout, exchange.model, exchange.arrays, self.reply)[0], exchange, context)

    @contextmanager
    def _warning_of_draws(self) -> Iterator[None]:
        """Warn, once and only if ``rewind`` is unset, if the block moves a global generator."""
        if self.rewind is not None or self._warned:
            yield
            return
        before = (global_random_state(), torch_random_state())
        yield
        self._warned = before != (global_random_state(), torch_random_state())
        if self._warned:
            LOG.warning(_OTHER_MINIBATCH)

    def _is_full(self, message: Message, context: Context) -> bool:
        """Whether this round uses the full batch: a random draw seeded by the round number, or True if that is unknown."""
        round_ = round_of(message)
        return not round_ or generator(seed_of(context, self.seed), "page", round_=round_).random() < self.probability


def wants_full_batch(message: Message) -> bool:
    """Whether a request asks the training function for the gradient of all of its examples (`PAGE`).

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from flwr_robustcomp.clients import wants_full_batch
    >>> app = ClientApp()
    >>> @app.train()
    ... def train(message, context):
    ...     batch_size = 10_000 if wants_full_batch(message) else 32
    """
    return any(record.get(FULL_BATCH) is True for record in records_in(message.content, ConfigRecord).values())


@contextmanager
def _rewound() -> Iterator[None]:
    """Set the global generators back afterwards, so that the next call draws the same numbers."""
    state = global_random_state()
    with forked_torch():
        yield
    set_global_random_state(state)


def _asking_for_all(message: Message) -> Message:
    """Return a copy of the request whose config asks the training function for a full-batch gradient."""
    configs = message.content.config_records
    name = next((name for name, record in configs.items() if "server-round" in record), "config")
    wish = ConfigRecord({**configs.get(name, {}), FULL_BATCH: True})
    return addressed(RecordDict({**message.content, name: wish}), message.metadata)


def _fits(model: ArrayRecord, message: Message) -> bool:
    """Whether a message has an ArrayRecord with the same array names, dtypes and shapes as ``model``."""

    def form(record: ArrayRecord) -> list[tuple[str, str, tuple[int, ...]]]:
        return [(name, array.dtype, tuple(array.shape)) for name, array in record.items()]

    return any(form(record) == form(model) for record in array_records(message.content).values())


def _keep(x: Tensor, exchange: Exchange, context: Context) -> None:
    """Store the gradient estimate x and the received model in the node's state; if x is not finite, delete both instead."""
    for name in (_ESTIMATE.record, _MODEL):
        context.state.pop(name, None)
    if is_finite(x):
        context.state[_ESTIMATE.record] = _ESTIMATE.kept(x)
        context.state[_MODEL] = ArrayRecord(dict(array_records(exchange.message.content)[exchange.received]))
