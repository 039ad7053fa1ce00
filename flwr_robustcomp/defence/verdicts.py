"""The reasons for which a reply is left out or cut: a `Rejection` by validation, and a `Verdict` of the defence."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from flwr_robustcomp.errors import printable

_MOST_DETAIL = 500
"""Maximum length of a rejection's detail, in characters. It can quote a reply, and must fit in a log line."""

_HEAD, _TAIL = 160, 280
"""Numbers of characters kept from the start and from the end when a rejection's detail is shortened."""


class Reason(StrEnum):
    """The reasons for which the server rejects a reply as invalid.

    Examples
    --------
    >>> from flwr_robustcomp.strategies import Reason
    >>> Reason("wire") is Reason.WIRE, f"rejected: {Reason.WIRE}"
    (True, 'rejected: wire')
    """

    ERROR_REPLY = "error-reply"
    NOT_ASKED = "not-asked"
    DUPLICATE = "duplicate"
    RECORDS = "records"
    ARRAYS = "arrays"
    WIRE = "wire"
    NORM = "norm"
    METRICS = "metrics"
    SIZE = "size"
    UNREADABLE = "unreadable"


NO_GARBAGE = frozenset({Reason.ERROR_REPLY, Reason.NOT_ASKED})
"""Rejection reasons that do not incriminate the node: honest nodes fail too, and an unsampled sender can forge its id."""


@dataclass(frozen=True, slots=True)
class Rejection:
    r"""A reply that failed validation, with its sender and the reason.

    Attributes
    ----------
    node_id : int
        The sender, or `STRANGERS` if it is unknown.
    reason : Reason
        The check that failed.
    detail : str
        An explanation. It can quote the reply, so it is made `printable` and truncated.
    code : int or None
        Flower's code of an error reply; None for other reasons.

    Examples
    --------
    >>> from flwr_robustcomp.strategies import Reason, Rejection
    >>> Rejection(7, Reason.WIRE, "two\nlines")
    Rejection(node_id=7, reason=<Reason.WIRE: 'wire'>, detail='two\\nlines', code=None)
    """

    node_id: int
    reason: Reason
    detail: str
    code: int | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "detail", printable(_shortened(self.detail), _MOST_DETAIL)[:_MOST_DETAIL])


def _shortened(text: str) -> str:
    """Cut out the middle of a long text. The end is kept because a traceback names the error there."""
    return text if len(text) <= _MOST_DETAIL else f"{text[:_HEAD]} ... {text[-_TAIL:]}"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The record of which filter dropped or clipped an update, and by how much.

    Attributes
    ----------
    filter : str
        The name of the filter or stage, such as ``"length-screen"`` or ``"excess"``.
    share : float
        The fraction of the update that was kept: 0 if it was dropped.
    length : float or None
        The update's norm over the round's median, adjusted for the node's data size. None if the median is zero.
    distance : float or None
        Its distance from the mean of the kept updates, over the median distance. None without a Gram matrix. In a round of
        hundreds of updates, it is an estimate that can be off by a tenth or two.
    array : str or None
        For a per-array stage, the array that was affected most.

    Examples
    --------
    >>> from flwr_robustcomp.strategies import Verdict
    >>> print(Verdict("loose-clipping", share=0.25, length=4.2))
    cut to 25% by loose-clipping (length 4.2 x median)
    """

    filter: str
    share: float
    length: float | None = None
    distance: float | None = None
    array: str | None = None

    def __str__(self) -> str:
        measures = {"length": self.length, "distance": self.distance}
        excess = ", ".join(f"{name} {ratio:.3g} x median" for name, ratio in measures.items() if ratio is not None)
        action = "dropped" if not self.share else f"cut to {self.share:.0%}" if self.share < 0.995 else "cut by under 1%"
        where = "" if self.array is None else f", most of all in {printable(self.array)!r}"
        return f"{action} by {self.filter}{where}" + (f" ({excess})" if excess else "")
