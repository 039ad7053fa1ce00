"""Property-based contract checks for compressors, filters, stages, strategies and attacks; the built-in ones pass them too.

They need Hypothesis (the extra ``testing``), and work with or without pytest.
"""

from __future__ import annotations

try:
    import hypothesis  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("flwr_robustcomp.testing needs Hypothesis, the extra testing: pip install hypothesis") from error

from flwr_robustcomp.testing.attack import ATTACK_PROMISES, check_attack
from flwr_robustcomp.testing.compressor import COMPRESSOR_PROMISES, check_compressor
from flwr_robustcomp.testing.filter import FILTER_PROMISES, check_filter
from flwr_robustcomp.testing.promise import BrokenPromise, Promise
from flwr_robustcomp.testing.stage import STAGE_PROMISES, check_stage
from flwr_robustcomp.testing.strategy import STRATEGY_PROMISES, check_strategy

__all__ = [
    "ATTACK_PROMISES",
    "COMPRESSOR_PROMISES",
    "FILTER_PROMISES",
    "STAGE_PROMISES",
    "STRATEGY_PROMISES",
    "BrokenPromise",
    "Promise",
    "check_attack",
    "check_compressor",
    "check_filter",
    "check_stage",
    "check_strategy",
]
