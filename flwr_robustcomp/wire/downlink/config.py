"""`Downlink`: the encodings in which the server may send the model (diffs, quantised or dense), and the choice among them."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from flwr_robustcomp import compressors
from flwr_robustcomp._internal.lazy import torch
from flwr_robustcomp.compressors import Arraywise, Compressor
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.errors import require

__all__ = [
    "DOWNLINKS",
    "Downlink",
    "Form",
    "cheapest",
    "dense_model",
    "negotiated_replica",
    "quantised_model",
    "shared_replica",
]


class Form(StrEnum):
    """The encoding of the global model in one message.

    Examples
    --------
    >>> from flwr_robustcomp.wire.downlink import Form
    >>> Form("replica") is Form.REPLICA, f"sent as {Form.DENSE}"
    (True, 'sent as dense')
    """

    REPLICA = "replica"
    """Compressed diffs that bring the node's stored copy of the model (its replica) up to date."""

    QUANTISED = "quantised"
    """The whole model, quantised; the node needs no state to decode it."""

    DENSE = "dense"
    """The whole model, uncompressed."""


def cheapest(sizes: Mapping[Form, int | None]) -> Form:
    """Return the smallest available encoding of the model.

    ``sizes`` gives each one's bytes of Array data, or None if the node cannot decode it or the server cannot produce it. The
    dense model is the fallback. Ties go to diffs, on which later messages build, and then to the dense model, which is exact.

    Examples
    --------
    >>> from flwr_robustcomp.wire.downlink import Form, cheapest
    >>> cheapest({Form.REPLICA: 400, Form.QUANTISED: 1000, Form.DENSE: 4000})
    <Form.REPLICA: 'replica'>
    >>> cheapest({Form.REPLICA: None, Form.QUANTISED: 1000, Form.DENSE: 4000})
    <Form.QUANTISED: 'quantised'>
    >>> cheapest({Form.REPLICA: 5000, Form.QUANTISED: 4000, Form.DENSE: 4000})
    <Form.DENSE: 'dense'>
    """
    preferred = (Form.REPLICA, Form.DENSE, Form.QUANTISED)
    known = {form: size for form in preferred if (size := sizes.get(form)) is not None}
    return min(known, key=known.__getitem__, default=Form.DENSE)


_MANY = 2**20
"""Length of the hypothetical array on which the encoded sizes of two compressors are compared."""


def _quantiser(bits: int) -> Compressor:
    """Return the model quantiser for ``bits`` per coordinate: `Drive` for 1, else `Eden`, both with a shared rotation seed."""
    return compressors.Drive() if bits == 1 else compressors.Eden(bits=bits)


@dataclass(frozen=True)
class Downlink:
    """Configures the compression of the model that the server sends; each node gets the smallest form that it can decode.

    Parameters
    ----------
    replica : Compressor or sequence of Compressor, optional
        Compresses the changes of the replica, the copy of the model that server and nodes share. Given several, from coarsest
        to finest, a round uses the first that meets ``lag``. None for no replica.
    model : Compressor, optional
        Compresses the whole model for a node without a replica, as in its first round. None sends the dense model.
    lag : float
        Positive bound on the replica's error ||w - v|| after a round, relative to the largest norm of the last ten steps. As a
        run converges and its steps shrink, coarse changes suffice.
    keep : int, optional
        Number of past changes to keep for nodes that missed rounds. By default, as many as fit in the size of the cheapest
        whole model: a longer chain would never be sent.
    resends : int
        Maximum number of resends per round to a node that could not decode the model.
    uncompressed : sequence of str
        Shell patterns of floating-point arrays to send uncompressed. Unless it is empty, running statistics and masks
        (`packing.exact`) and the strategy's ``uncompressed`` arrays are added.
    exact : bool
        With `Arraywise`, whether a node without a replica gets the dense model, so that trained weights are not rounded.
    initial_arrays : bool
        With `Arraywise`, whether nodes may already have arrays of the first model. The server then sends their digests, and a
        node asks for those that it lacks (docs/reference/codec.md#weights-that-the-nodes-already-have).

    Raises
    ------
    ConfigurationError
        If ``replica`` and ``model`` are both None, a compressor is randomised or lacks exact decoding, or a number is out of
        range.

    Notes
    -----
    The replica is primal error feedback (EF21-P, Gruntkowska, Tyurin and Richtarik 2023). For global model w and replica v, the
    server sends w - v compressed, and both sides add that to v. Nodes train from v, and their updates are applied to w. The
    compression error stays in w - v and is sent later, so any contraction works. `Compressor.exact_decode` keeps all copies of
    v bit-identical, and a hash of each version detects a mismatch.

    `Settings` defaults to ``Downlink(Arraywise(), model=None)``, which never rounds a frozen row in a whole model. It
    sends the exact arrays instead of a change that would leave an error above ``lag``. If the uplink is below one bit, it first
    tries a change within the subspace of the nodes' updates.

    Random rotations are seeded by the version number in the payload. Compressors with private randomness are refused: they do
    not contract for every draw, and a resumed run would draw differently.

    Examples
    --------
    >>> from flwr_robustcomp import Downlink, Drive, NormThreshold
    >>> strategy = NormThreshold(compressor=Drive(), trim=1, downlink=Downlink())
    >>> Downlink(keep=0)
    Traceback (most recent call last):
        ...
    flwr_robustcomp.errors.ConfigurationError: downlink.keep must be an integer from 1, or None, got 0
    """

    replica: Compressor | Sequence[Compressor] | None = field(default_factory=lambda: tuple(map(_quantiser, (1, 2))))
    model: Compressor | None = field(default_factory=lambda: _quantiser(4))
    lag: float = 0.6
    keep: int | None = None
    resends: int = 1
    uncompressed: tuple[str, ...] = ("*running_mean", "*running_var")
    exact: bool = False
    initial_arrays: bool = False

    def __post_init__(self) -> None:
        rungs = () if self.replica is None else self.replica
        rungs = (rungs,) if isinstance(rungs, Compressor) else tuple(rungs)
        object.__setattr__(self, "replica", rungs or None)
        require(bool(rungs) or self.model is not None, "downlink", "neither replica nor model", "one of the two at least")
        for name, compressor in [
            *(("replica", rung) for rung in rungs),
            *([] if self.model is None else [("model", self.model)]),
        ]:
            _check(f"downlink.{name}", compressor)
        same_kind = len({isinstance(rung, Arraywise) for rung in rungs}) < 2
        require(same_kind, "downlink.replica", [rung.name for rung in rungs], "all arraywise, or none of them")
        if self.model is not None:
            require(not self.negotiates, "downlink.model", self.model.name, "None with arraywise, which rounds the model")
            allowed = "a compressor whose size follows from the shape alone (drive, eden): nothing else bounds the model"
            require(self.model.exact_size and not self.model.sparse, "downlink.model", self.model.name, allowed)
            for rung in rungs:  # else every node would get the whole model, and never hold a replica again
                larger = rung.encoded_size(_MANY, torch.float32) > self.model.encoded_size(_MANY, torch.float32)
                require(not larger, "downlink.replica", rung.name, "smaller than the whole model goes through downlink.model")
        real = isinstance(self.lag, int | float) and not isinstance(self.lag, bool)
        require(real and 0 < self.lag < math.inf, "downlink.lag", self.lag, "positive and finite")
        require(self.keep is None or _is_count(self.keep, 1), "downlink.keep", self.keep, "an integer from 1, or None")
        for option in ("exact", "initial_arrays"):
            name = f"downlink.{option}"
            flag = getattr(self, option)
            require(isinstance(flag, bool), name, flag, "True or False")
            require(self.negotiates or not flag, name, flag, "False unless the replica is arraywise")
        require(_is_count(self.resends, 0), "downlink.resends", self.resends, "an integer from 0")

    def sparing(self, patterns: Sequence[str]) -> Downlink:
        """Return a copy that also sends arrays matching ``patterns`` exactly. An empty ``uncompressed`` opts out of this."""
        added = [pattern for pattern in patterns if pattern not in self.uncompressed]
        return replaced(self, uncompressed=(*self.uncompressed, *added)) if added and self.uncompressed else self

    @property
    def negotiates(self) -> bool:
        """Whether this is the default kind of downlink: a whole model once, then diffs compressed by `Arraywise`."""
        return any(isinstance(rung, Arraywise) for rung in self.rungs)

    @property
    def rungs(self) -> tuple[Compressor, ...]:
        """The candidate compressors for model diffs, coarsest first; empty if nodes keep no copy of the model."""
        return tuple(self.replica or ())  # type: ignore[arg-type]  # __post_init__ made it a tuple


def _is_count(value: object, least: int) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= least


def _check(name: str, compressor: Compressor) -> None:
    require(isinstance(compressor, Compressor), name, compressor, "a Compressor")
    shared = "a compressor that draws nothing, or from the round's shared seed (drive, eden)"
    require(not compressor.randomized, name, compressor.name, shared)
    require(compressor.exact_decode, name, compressor.name, "a compressor that unpacks to the same bits on every machine")
    require(not compressor.wants_matrices, name, compressor.name, "a compressor of arrays of every shape")
    if isinstance(compressor, Arraywise):
        require(compressor.folds == 1, f"bits of {name}", compressor.bits, "at least 1: it goes below that with the uplink")


def negotiated_replica(exact: bool = False, initial_arrays: bool | str = False, bits: int = 2) -> Downlink:
    """Return the default downlink: the whole model once, then two bits per coordinate of each model difference.

    Parameters
    ----------
    exact : bool
        Whether a node that needs the whole model gets it dense, in place of about ten bits per trained weight.
    initial_arrays : bool or str
        Whether nodes start from arrays that they already have. True uses the files in their node configs, and
        ``"package.module:function"`` also uses the arrays that this function returns for a node's Context.
    bits : int
        Bits per coordinate of a change: 1, 2, 3 or 4. A whole number in ``robustcomp.bits`` sets this too.
    """
    if isinstance(initial_arrays, str):
        allowed = "true, false or package.module:function (a path belongs in a SuperNode's --node-config)"
        require(bool(re.fullmatch(r"[\w.]+:[\w.]+", initial_arrays)), "initial_arrays", initial_arrays, allowed)
    require(_is_count(bits, 1) and bits <= 4, "bits", bits, "1, 2, 3 or 4: it goes below that with the uplink")
    rungs = sorted({bits, max(bits, 2)})  # one bit can leave the replica too far behind
    compressors = [*map(Arraywise, rungs)]
    return Downlink(compressors, model=None, exact=exact, initial_arrays=bool(initial_arrays))


def shared_replica(bits: int = 0, model_bits: int = 4, lag: float = 0.6, keep: int = 0, resends: int = 1) -> Downlink:
    """Return a downlink that sends compressed differences (changes) to a replica, the model copy that each node keeps.

    Parameters
    ----------
    bits : int
        Bits per coordinate of a change, in [1, 8]; 0 to choose between 1 and 2 in each round by ``lag``.
    model_bits : int
        Bits per coordinate of a whole model, in [1, 8]; 0 for the dense model.
    lag : float
        Bound on the replica's distance from the model, relative to the largest norm of the last ten steps.
    keep : int
        How many changes the server keeps for nodes that missed rounds; 0 for as many as are of use.
    resends : int
        Maximum number of resends per round to a node that could not decode the model.
    """
    _check_bits("downlink.bits", bits)
    _check_bits("downlink.model_bits", model_bits)
    rungs = (bits,) if bits else (1,) if model_bits == 1 else (1, 2)
    model = _quantiser(model_bits) if model_bits else None
    return Downlink(tuple(map(_quantiser, rungs)), model, lag=lag, keep=keep or None, resends=resends)


def quantised_model(bits: int = 4) -> Downlink:
    """Return a stateless downlink, which sends the whole model, quantised, in every round.

    Parameters
    ----------
    bits : int
        Bits per coordinate, in [1, 8].
    """
    require(_is_count(bits, 1) and bits <= 8, "downlink.bits", bits, "an integer in [1, 8]")
    return Downlink(None, _quantiser(bits))


def dense_model() -> None:
    """Return None, which turns downlink compression off."""
    return


def _check_bits(name: str, bits: object) -> None:
    require(_is_count(bits, 0) and int(str(bits)) <= 8, name, bits, "an integer in [0, 8]")


DOWNLINKS: dict[str, Callable[..., Downlink | None]] = {
    "auto": negotiated_replica,
    "replica": shared_replica,
    "quantised": quantised_model,
    "dense": dense_model,
}
"""Downlink factories, by the value of ``downlink`` in a run config or scenario."""
