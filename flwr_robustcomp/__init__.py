"""Byzantine-robust, communication-efficient federated learning as a Flower plugin.

Client mods compress the updates, and a strategy drops or clips the Byzantine ones before it averages them. A Ray-backed
simulation compares strategies before anyone deploys one. The package extends Ghosh, Maity, Kadhe, Mazumdar and Ramchandran,
"Communication-Efficient and Byzantine-Robust Distributed Learning", 2020.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from flwr_robustcomp._internal.lazy import lazy_exports
from flwr_robustcomp._internal.version import __version__ as __version__

if TYPE_CHECKING:
    from flwr_robustcomp.checkpoints import Checkpointed
    from flwr_robustcomp.clients import CompressionMod, configured_mod, old_client, training_labels
    from flwr_robustcomp.compressors import (
        QSGD,
        Arraywise,
        ByName,
        ByShape,
        BySize,
        CrossPolytope,
        Drive,
        Eden,
        Identity,
        L1Sign,
        LowRank,
        NonZeros,
        RandomK,
        RotatedQuantizer,
        Sign,
        SparseTernary,
        SphericalNet,
        TernGrad,
        TopK,
    )
    from flwr_robustcomp.compressors.packing import Packing
    from flwr_robustcomp.configured import configured_strategy
    from flwr_robustcomp.errors import ConfigurationError, QuorumError, WireError
    from flwr_robustcomp.filters import Filter
    from flwr_robustcomp.settings import Settings
    from flwr_robustcomp.strategies import (
        Adam,
        Aggregator,
        Arrivals,
        ByzFL,
        Decompressed,
        DecompressedFit,
        Momentum,
        Nesterov,
        NormThreshold,
        OldStrategy,
        Policy,
        RobustCompressed,
        RoundReport,
        SignMajorityVote,
        TrustedRoot,
    )
    from flwr_robustcomp.wire import from_arrays, to_arrays
    from flwr_robustcomp.wire.downlink import Downlink
else:
    __getattr__, __dir__ = lazy_exports(__name__)

__all__ = [
    "QSGD",
    "Adam",
    "Aggregator",
    "Arraywise",
    "Arrivals",
    "ByName",
    "ByShape",
    "BySize",
    "ByzFL",
    "Checkpointed",
    "CompressionMod",
    "ConfigurationError",
    "CrossPolytope",
    "Decompressed",
    "DecompressedFit",
    "Downlink",
    "Drive",
    "Eden",
    "Filter",
    "Identity",
    "L1Sign",
    "LowRank",
    "Momentum",
    "Nesterov",
    "NonZeros",
    "NormThreshold",
    "OldStrategy",
    "Packing",
    "Policy",
    "QuorumError",
    "RandomK",
    "RobustCompressed",
    "RotatedQuantizer",
    "RoundReport",
    "Settings",
    "Sign",
    "SignMajorityVote",
    "SparseTernary",
    "SphericalNet",
    "TernGrad",
    "TopK",
    "TrustedRoot",
    "WireError",
    "configured_mod",
    "configured_strategy",
    "from_arrays",
    "old_client",
    "to_arrays",
    "training_labels",
]
