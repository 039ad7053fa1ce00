"""The topics of a report that have charts, in the order of the page."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["TOPICS", "Topic"]


@dataclass(frozen=True)
class Topic:
    """A heading of the page, with what a reader needs to know about the charts below it.

    Attributes
    ----------
    key : str
        Names its blocks, links and files.
    short, title : str
        In the contents, and over the charts; ``{metric}`` stands for the comparison's.
    words : str
        How to read them.
    """

    key: str
    short: str
    title: str
    words: str


TOPICS = (
    Topic(
        "rounds",
        "Against rounds",
        "{metric} against rounds",
        "Lines are means over the seeds; bands reach from the smallest to the largest. "
        "Ctrl and the wheel zoom, dragging moves, a double click goes back.",
    ),
    Topic(
        "bytes",
        "Against bytes",
        "{metric} against bytes",
        "Where each defence ended, and what all nodes sent and received for it. The dashed line joins the best ones: "
        "every other mark has one that is as good for fewer bytes.",
    ),
    Topic(
        "found",
        "Who was found",
        "How well Byzantine nodes were found",
        "Precision is the share of Byzantine nodes among those that a defence trimmed or rejected. Recall is the share of "
        "the Byzantine nodes that it trimmed or rejected. Who trims more nodes than lie cannot reach full precision.",
    ),
    Topic(
        "nodes",
        "Node by node",
        "Who was left out, node by node",
        "Of one seed. Each row is a node. Grey rounds are those in which its update was kept, or in which it was not asked.",
    ),
    Topic(
        "norms",
        "Norms",
        "Norms and threshold",
        "Of one seed: the medians of the honest and of the Byzantine nodes, in bands from the smallest to the largest. "
        "The threshold is the largest norm that was kept.",
    ),
    Topic(
        "spread",
        "Heterogeneity",
        "How heterogeneous the updates are",
        "λ₁ / λ₍ₜ₊₂₎ of the scatter of the updates' directions, as the filters see it. The filter on directions acts where it "
        "is above its slack, 3 by default. Above it without attackers, honest nodes are non-IID. The cosines are of all pairs.",
    ),
    Topic(
        "delta",
        "Contraction",
        "Measured contraction",
        "δ = 1 - ‖Q(p) - p‖² / ‖p‖², the median over the kept updates of a round; 1 loses nothing. A dash stands where "
        "there is no guarantee, or where the theorem does not apply.",
    ),
)
"""What the page shows of every comparison that recorded it."""
