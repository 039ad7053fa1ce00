"""Property-based contract checks for compressors, filters, stages, strategies and attacks; the built-in ones pass them too.

They need Hypothesis (the extra ``testing``), and work with or without pytest.
"""

from __future__ import annotations

try:
    import hypothesis  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("flwr_robustcomp.testing needs Hypothesis, the extra testing: pip install hypothesis") from error

from flwr_robustcomp.testing.attack import check_attack
from flwr_robustcomp.testing.compressor import check_compressor
from flwr_robustcomp.testing.filter import check_filter
from flwr_robustcomp.testing.stage import check_stage
from flwr_robustcomp.testing.strategy import check_strategy

__all__ = ["check_attack", "check_compressor", "check_filter", "check_stage", "check_strategy"]
