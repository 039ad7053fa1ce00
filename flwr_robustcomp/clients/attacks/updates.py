"""Model poisoning: mods that alter the update, before or after compression depending on the order of the mods."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Message
from torch import Tensor

from flwr_robustcomp import wire
from flwr_robustcomp.clients.attacks.base import Attack, Kind
from flwr_robustcomp.clients.exchange import Exchange, TrainingMod
from flwr_robustcomp.clients.node import partition_of, round_of, seed_of
from flwr_robustcomp.clients.update import Reply, dense_update, packed_names, packed_payloads, packed_update, with_update
from flwr_robustcomp.compressors.packing.layout import DEFAULT_UNCOMPRESSED, Layout
from flwr_robustcomp.errors import require
from flwr_robustcomp.ops.norms import vector_norm
from flwr_robustcomp.randomness import generator

_Transform = Callable[[Tensor, np.random.Generator], Tensor]


class UpdateAttack(Attack, TrainingMod):
    """Base class of model-poisoning mods: Byzantine nodes send ``transform(x)`` instead of their update x.

    Parameters
    ----------
    reply, uncompressed, key
        As for `CompressionMod`.
    **options
        Those of `Attack`.

    Notes
    -----
    The order of the mods sets the threat model. With ``[compression, attack]``, the attack feeds arbitrary values to an honest
    compressor: the restricted adversary of the paper's section 4. With ``[attack, compression]``, it controls the payload: the
    arbitrary adversary of section 5. It then decodes Q(p), transforms it, and sends the nearest vector that the codec can
    express, since the server's decoder accepts nothing else.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import UpdateAttack
    >>> class Halve(UpdateAttack):
    ...     name = "halve"
    ...     def transform(self, x, rng):
    ...         return x.div_(2)
    >>> Halve(partitions=[3]).transform(torch.tensor([1.0, -2.0]), None)
    tensor([ 0.5000, -1.0000])
    """

    kind: ClassVar[Kind] = "update"

    def __init__(
        self,
        *,
        reply: Reply = "weights",
        uncompressed: Sequence[str] = DEFAULT_UNCOMPRESSED,
        key: str | None = None,
        **options: Any,
    ) -> None:
        Attack.__init__(self, **options)
        TrainingMod.__init__(self, reply, uncompressed, key)

    @abstractmethod
    def transform(self, x: Tensor, rng: np.random.Generator) -> Tensor:
        """Return the Byzantine update for the honest update x, shape (d,), in the same dtype; may modify x."""

    def concerns(self, message: Message, context: Context) -> bool:
        """Whether this node attacks in its reply to this message."""
        return self.lies_to(message, context)

    def rewrite(self, exchange: Exchange, context: Context) -> None:
        """Replace the honest update in the reply by the Byzantine one from `transform`."""
        self.replace(exchange, context, self.transform)

    def replace(self, exchange: Exchange, context: Context, transform: _Transform) -> None:
        """Apply ``transform`` to the update in the reply, in place, whether the reply is dense or already compressed."""
        layout, model, arrays = exchange.layout, exchange.model, exchange.arrays
        rng = self.generator(seed_of(context, self.seed), round_of(exchange.message), partition_of(context))
        if packed := packed_names(arrays, layout):
            x = _repack(arrays, packed, layout, transform, rng)
            if isinstance(norms := exchange.answer.content.get(wire.NORM_RECORD), ConfigRecord):
                # A Byzantine client that wants to be believed reports the norm of what it pretends to have compressed.
                for name in norms:
                    norms[name] = vector_norm(x, float(name.removeprefix("norm-")))
        else:
            x, buffers = dense_update(layout, model, arrays, self.reply)
            exchange.write(with_update(layout, model, transform(x, rng), buffers, self.reply))

    def generator(self, seed: int, round_: int, partition: int) -> np.random.Generator:
        """Return the attack's random generator for one node and round."""
        return generator(seed, self.name, round_=round_, partition=partition)

    def falsify(self, rows: Tensor, partitions: Sequence[int], round_: int, seed: int) -> None:
        """Apply the attack in place to the Byzantine rows of a batch of updates, without Flower messages.

        ``rows`` has shape (k, d), in working precision. ``partitions`` has each row's partition id, and ``seed`` is the run's.
        """
        for i, partition in enumerate(partitions):
            if self.lies(partition, round_, seed):
                rows[i] = self.transform(rows[i], self.generator(seed, round_, partition))


def _repack(
    arrays: ArrayRecord, names: Sequence[str], layout: Layout, transform: _Transform, rng: np.random.Generator
) -> Tensor:
    """Decompress, transform and recompress the named Arrays in place; return the transformed vector before recompression."""
    packed = packed_payloads(arrays, names, layout)
    x = transform(packed_update(packed), rng)
    pieces = torch.split(x, [payload.size for _, payload in packed])
    for name, (compressor, payload), piece in zip(names, packed, pieces, strict=True):
        arrays[name] = wire.pack(compressor.compress(piece.to(payload.dtype).reshape(payload.shape), rng), compressor)
    return x


class Scaling(UpdateAttack):
    """Send the update multiplied by ``factor``.

    Parameters
    ----------
    factor : float
        Any finite number; negative ones reverse the direction.
    **options
        Those of `UpdateAttack`.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import Scaling
    >>> Scaling(-3.0, partitions=[3]).transform(torch.tensor([1.0, 2.0]), None)
    tensor([-3., -6.])
    """

    name: ClassVar[str] = "scaling"

    def __init__(self, factor: float = 10.0, **options: Any) -> None:
        require(math.isfinite(factor), "factor", factor, "finite")
        super().__init__(**options)
        self.factor = factor

    def transform(self, x: Tensor, rng: np.random.Generator) -> Tensor:
        """Return factor * x."""
        return x.mul_(self.factor)


class SignFlip(Scaling):
    """Send the negated update -x, which has an honest norm (Bernstein et al. 2018); any other factor needs `Scaling`.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import SignFlip
    >>> SignFlip(partitions=[3]).transform(torch.tensor([1.0, -2.0]), None)
    tensor([-1.,  2.])
    """

    name: ClassVar[str] = "sign-flip"

    def __init__(self, *, factor: float = -1.0, **options: Any) -> None:
        require(factor == -1, "factor", factor, '-1 for "sign-flip", while "scaling" takes any')
        super().__init__(factor=factor, **options)


class Zero(UpdateAttack):
    """Send a zero update, which always passes norm thresholding and shrinks the mean by the attackers' share.

    If the attack runs before the compressor, error feedback still adds the residual. Lin, Du and Liu 2019 call such nodes free
    riders.

    Examples
    --------
    >>> import torch
    >>> from flwr_robustcomp.clients import Zero
    >>> Zero(partitions=[3]).transform(torch.tensor([1.0, -2.0]), None)
    tensor([0., 0.])
    """

    name: ClassVar[str] = "zero"

    def transform(self, x: Tensor, rng: np.random.Generator) -> Tensor:
        """Return zeros."""
        return x.zero_()


class GaussianNoise(UpdateAttack):
    """Add fresh Gaussian noise N(0, sigma^2 I) to the update in every round (the paper, section 7: sigma^2 = 10).

    Parameters
    ----------
    variance : float
        sigma^2, positive.
    **options
        Those of `UpdateAttack`.

    Examples
    --------
    >>> import numpy as np
    >>> import torch
    >>> from flwr_robustcomp.clients import GaussianNoise
    >>> GaussianNoise(variance=4.0).transform(torch.zeros(1000), np.random.default_rng(0)).std().round()
    tensor(2.)
    """

    name: ClassVar[str] = "gaussian-noise"

    def __init__(self, variance: float = 10.0, **options: Any) -> None:
        require(variance > 0 and math.isfinite(variance), "variance", variance, "positive and finite")
        super().__init__(**options)
        self.variance = variance

    def transform(self, x: Tensor, rng: np.random.Generator) -> Tensor:
        """Return x plus noise."""
        noise = torch.from_numpy(rng.normal(0.0, math.sqrt(self.variance), x.numel()))
        return x.add_(noise.to(x.dtype))
