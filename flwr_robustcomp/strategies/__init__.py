"""Server strategies for compressed updates. `RobustCompressed` is the default; `server` holds the round logic they share."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import lazy_exports

if TYPE_CHECKING:
    from flwr_robustcomp.defence.default import default_defence
    from flwr_robustcomp.defence.round import Outcome, Round, SkippedRound
    from flwr_robustcomp.defence.server_step import Adam, DampedNewton, Momentum, Nesterov, Plain, ServerStep
    from flwr_robustcomp.defence.stage import Stage
    from flwr_robustcomp.defence.survivors import Survivors
    from flwr_robustcomp.defence.verdicts import Reason, Rejection, Verdict
    from flwr_robustcomp.strategies.aggregator import Aggregator
    from flwr_robustcomp.strategies.base import CompressedStrategy
    from flwr_robustcomp.strategies.baselines import AlignIns, SignMajorityVote
    from flwr_robustcomp.strategies.byzfl import ByzFL
    from flwr_robustcomp.strategies.decompressed import Decompressed
    from flwr_robustcomp.strategies.finding import Finding
    from flwr_robustcomp.strategies.nodes.ledger import Ledger
    from flwr_robustcomp.strategies.norm_threshold import NormThreshold
    from flwr_robustcomp.strategies.old_api.strategy import DecompressedFit, OldStrategy
    from flwr_robustcomp.strategies.policy import Policy
    from flwr_robustcomp.strategies.replies.metrics import median_metrics
    from flwr_robustcomp.strategies.replies.validation import further_arrays
    from flwr_robustcomp.strategies.report import RoundReport
    from flwr_robustcomp.strategies.research.byz_ef21 import ByzEF21, FedNL
    from flwr_robustcomp.strategies.research.node_vectors import NodeMomentum
    from flwr_robustcomp.strategies.research.published import CClip, FLDetector, NoisyFlame, RobustLearningRate, WeakDP
    from flwr_robustcomp.strategies.robust_compressed import RobustCompressed
    from flwr_robustcomp.strategies.root import TrustedRoot
    from flwr_robustcomp.strategies.streaming.arrivals import Arrivals
else:
    __getattr__, __dir__ = lazy_exports(__name__)

__all__ = [
    "Adam",
    "Aggregator",
    "AlignIns",
    "Arrivals",
    "ByzEF21",
    "ByzFL",
    "CClip",
    "CompressedStrategy",
    "DampedNewton",
    "Decompressed",
    "DecompressedFit",
    "FLDetector",
    "FedNL",
    "Finding",
    "Ledger",
    "Momentum",
    "Nesterov",
    "NodeMomentum",
    "NoisyFlame",
    "NormThreshold",
    "OldStrategy",
    "Outcome",
    "Plain",
    "Policy",
    "Reason",
    "Rejection",
    "RobustCompressed",
    "RobustLearningRate",
    "Round",
    "RoundReport",
    "ServerStep",
    "SignMajorityVote",
    "SkippedRound",
    "Stage",
    "Survivors",
    "TrustedRoot",
    "Verdict",
    "WeakDP",
    "default_defence",
    "further_arrays",
    "median_metrics",
]
