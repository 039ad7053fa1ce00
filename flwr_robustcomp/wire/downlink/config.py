"""`Downlink`: the settings for compressing the model that the server sends, and their presets."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum

from flwr_robustcomp.compressors import Arraywise
from flwr_robustcomp.construction import replaced
from flwr_robustcomp.errors import require

MOST_BITS = 4
"""The most bits per coordinate that `Arraywise` has."""


class Form(StrEnum):
    """The encoding of the global model in one message.

    Examples
    --------
    >>> from flwr_robustcomp.wire.downlink import Form
    >>> Form("replica") is Form.REPLICA, f"sent as {Form.DENSE}"
    (True, 'sent as dense')
    """

    REPLICA = "replica"
    """Compressed changes that bring the node's copy of the model (its replica) up to date."""

    QUANTISED = "quantised"
    """The whole replica in a lossless code, without the arrays that the node still holds. Its trained rows may be rounded."""

    DENSE = "dense"
    """The whole replica, uncompressed. A node can read it without this package's client mod."""


@dataclass(frozen=True)
class Downlink:
    """Configures the compression of the model that the server sends: the whole model once, and then its changes.

    Parameters
    ----------
    bits : int
        Bits per coordinate of a change, which `Arraywise` compresses: 1, 2, 3 or 4.
    lag : float
        Positive bound on the error ||w - v|| of the replica, the copy of the model that server and nodes share, relative to the
        largest norm of the last ten steps. A change that would leave more takes two bits in place of one, or else is exact.
    keep : int, optional
        The most past changes to keep for nodes that missed rounds. By default, as many as fit in the size of the dense model.
    resends : int
        Maximum number of resends per round to a node that could not decode the model.
    uncompressed : sequence of str
        Shell patterns of floating-point arrays to send uncompressed. Unless it is empty, running statistics and masks
        (`Roles`) and the strategy's ``uncompressed`` arrays are added.
    exact : bool
        Whether a node without a replica gets the dense model, so that trained weights are not rounded.
    initial_arrays : bool
        Whether nodes may already have arrays of the first model. The server then sends their digests, and a node asks for those
        that it lacks (docs/reference/codec.md#weights-that-the-nodes-already-have).

    Raises
    ------
    ConfigurationError
        If a value is out of range.

    Notes
    -----
    The replica is primal error feedback (EF21-P, Gruntkowska, Tyurin and Richtarik 2023). For global model w and replica v, the
    server sends w - v compressed, and both sides add that to v. Nodes train from v, and their updates are applied to w. The
    compression error stays in w - v and is sent later. All copies of v are bit-identical, and a hash of each version detects a
    mismatch.

    Frozen rows are never rounded. If the uplink is below one bit, a change is first tried within the subspace of the nodes'
    updates. Random rotations are seeded by the version number, so a resumed run repeats them.

    Examples
    --------
    >>> from flwr_robustcomp import Downlink, Drive, NormThreshold
    >>> strategy = NormThreshold(compressor=Drive(), trim=1, downlink=Downlink())
    >>> Downlink(keep=0)
    Traceback (most recent call last):
        ...
    flwr_robustcomp.errors.ConfigurationError: downlink.keep must be an integer from 1, or None, got 0
    """

    bits: int = 2
    lag: float = 0.6
    keep: int | None = None
    resends: int = 1
    uncompressed: tuple[str, ...] = ("*running_mean", "*running_var")
    exact: bool = False
    initial_arrays: bool = False

    def __post_init__(self) -> None:
        is_width = _is_count(self.bits, 1) and self.bits <= MOST_BITS
        require(is_width, "downlink.bits", self.bits, "1, 2, 3 or 4 (for fewer, set robustcomp.bits)")
        is_real = isinstance(self.lag, int | float) and not isinstance(self.lag, bool)
        require(is_real and 0 < self.lag < math.inf, "downlink.lag", self.lag, "positive and finite")
        require(self.keep is None or _is_count(self.keep, 1), "downlink.keep", self.keep, "an integer from 1, or None")
        require(_is_count(self.resends, 0), "downlink.resends", self.resends, "an integer from 0")
        require(isinstance(self.exact, bool), "downlink.exact", self.exact, "True or False")
        require(isinstance(self.initial_arrays, bool), "downlink.initial_arrays", self.initial_arrays, "True or False")

    def sparing(self, patterns: Sequence[str]) -> Downlink:
        """Return a copy that also sends arrays matching ``patterns`` exactly. An empty ``uncompressed`` opts out of this."""
        added = [pattern for pattern in patterns if pattern not in self.uncompressed]
        return replaced(self, uncompressed=(*self.uncompressed, *added)) if added and self.uncompressed else self

    @property
    def compressors(self) -> tuple[Arraywise, ...]:
        """The compressors that a change tries, coarsest first. One bit alone can leave the replica too far behind."""
        if self.bits == 1:
            return Arraywise(1), Arraywise(2)
        return (Arraywise(self.bits),)


def _is_count(value: object, least: int) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and value >= least


def default_downlink(exact: bool = False, initial_arrays: bool | str = False, bits: int = 2) -> Downlink:
    """Return the default downlink: the whole model once, then two bits per coordinate of each change.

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
    return Downlink(bits, exact=exact, initial_arrays=bool(initial_arrays))


def replica_downlink(bits: int = 0, lag: float = 0.6, keep: int = 0, resends: int = 1) -> Downlink:
    """Return the same downlink, with the settings of its replica, the model copy that each node keeps.

    Parameters
    ----------
    bits : int
        Bits per coordinate of a change: 1, 2, 3 or 4; 0 for the default of 2.
    lag : float
        Bound on the replica's distance from the model, relative to the largest norm of the last ten steps.
    keep : int
        The most changes that the server keeps for nodes that missed rounds; 0 for as many as are of use.
    resends : int
        Maximum number of resends per round to a node that could not decode the model.
    """
    return Downlink(bits or Downlink.bits, lag=lag, keep=keep or None, resends=resends)


def dense_model() -> None:
    """Return None, which turns downlink compression off."""
    return


DOWNLINKS: dict[str, Callable[..., Downlink | None]] = {
    "auto": default_downlink,
    "replica": replica_downlink,
    "dense": dense_model,
}
"""The presets of the downlink, by the value of ``downlink`` in a run config or scenario."""
