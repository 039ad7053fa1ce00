"""Momentum on the clients, which keeps honest nodes close together (Karimireddy, He and Jaggi 2021)."""

from __future__ import annotations

from collections.abc import Sequence

from flwr.app import ArrayRecord, Context, RecordDict
from torch import Tensor

from flwr_robustcomp.clients.exchange import Exchange, TrainingMod
from flwr_robustcomp.clients.state.vectors import NodeVector
from flwr_robustcomp.clients.update import Reply, dense_update, with_update
from flwr_robustcomp.compressors.packing.layout import DEFAULT_UNCOMPRESSED
from flwr_robustcomp.errors import require
from flwr_robustcomp.wire import client_momentum

MOMENTUM = NodeVector("robustcomp.momentum", "m", "Momentum")
"""The state entry for the momentum m, which a node keeps between rounds."""


class ClientMomentum(TrainingMod):
    """A mod that sends the momentum m_t = beta m_{t-1} + (1 - beta) x_t instead of the update x_t.

    Parameters
    ----------
    beta : float
        In [0, 1); 0 changes nothing.
    double : bool
        Whether to send the moving average of m_t, with the same beta, instead of m_t. It lags more but changes more smoothly,
        which suits the server's estimate in `strategies.ByzEF21`; the combination is Byz-DM21.
    reply, uncompressed, key
        As for `CompressionMod`; batch statistics get no momentum.

    Notes
    -----
    List this mod last, so that attacks and the compressor see m. The first round sends m_1 = x_1, because starting from zero
    would shrink the first steps. The reply tells the server of the momentum, so that the default adds none of its own.

    Examples
    --------
    >>> from flwr.clientapp import ClientApp
    >>> from flwr_robustcomp import CompressionMod, L1Sign
    >>> from flwr_robustcomp.clients import ClientMomentum
    >>> app = ClientApp(mods=[CompressionMod(L1Sign()), ClientMomentum(0.9)])
    """

    def __init__(
        self,
        beta: float,
        *,
        double: bool = False,
        reply: Reply = "weights",
        uncompressed: Sequence[str] = DEFAULT_UNCOMPRESSED,
        key: str | None = None,
    ) -> None:
        require(0 <= beta < 1, "client_momentum", beta, "in [0, 1)")
        super().__init__(reply, uncompressed, key)
        self.beta = beta
        self.double = double

    def rewrite(self, exchange: Exchange, context: Context) -> None:
        """Replace the reply's update by the new momentum, and store the momentum in the node's state."""
        x, buffers = dense_update(exchange.layout, exchange.model, exchange.arrays, self.reply)
        (kept,) = self.mix(x[None], [context.state])
        context.state[MOMENTUM.record] = kept
        exchange.answer.content.update(client_momentum.declaration(self.beta))
        exchange.write(with_update(exchange.layout, exchange.model, x, buffers | self.exact_arrays(exchange), self.reply))

    def mix(self, rows: Tensor, states: Sequence[RecordDict]) -> list[ArrayRecord]:
        """Replace a batch of updates by their momenta in place, without Flower messages.

        ``rows`` has shape (k, d), in working precision, and ``states`` has each node's state. Returns each node's new momentum
        record, for the caller to store under ``MOMENTUM.record``.
        """
        means = 2 if self.double else 1
        kept = []
        for row, state in zip(rows, states, strict=True):
            before = MOMENTUM.load_parts(state, [len(row)] * means, row.dtype)
            after: list[Tensor] = []
            for i in range(means):
                row.copy_(momentum_step(row, None if before is None else before[i], self.beta))
                after.append(row.clone() if i + 1 < means else row)
            kept.append(MOMENTUM.kept(*after))
        return kept


def momentum_step(x: Tensor, momentum: Tensor | None, beta: float) -> Tensor:
    """Return beta * momentum + (1 - beta) * x, shape (d,); x itself if there is no momentum yet."""
    return x if momentum is None else momentum.mul(beta).add_(x, alpha=1 - beta)
