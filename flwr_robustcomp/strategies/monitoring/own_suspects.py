"""`OwnSuspects`, the parts of the plugin that can harm an honest run, with the settings that test them."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from flwr_robustcomp.compressors import Arraywise, Identity
from flwr_robustcomp.compressors.packing.exact import is_small_model
from flwr_robustcomp.errors import printable
from flwr_robustcomp.strategies.monitoring.changes import RECENT
from flwr_robustcomp.strategies.replies.validation import RoundRequest
from flwr_robustcomp.wire.downlink import Downlink

__all__ = ["OwnSuspects", "is_lossy"]


@dataclass
class OwnSuspects:
    """The plugin's momentum and rounding in a run, and how that run's settings are spelt."""

    has_run_config: bool = False
    # The settings under which everything travels exactly; None if the strategy needs its compressor.
    lossless: str | None = "compressor=Identity() in the mod and the strategy, without a downlink"
    removable: Collection[str] = ()  # the stages that the value false removes, without a conflict with other settings
    lossy: bool = False  # whether updates or the model travel with a loss
    momentum: tuple[int, str] | None = None  # the last round with momentum, and the stage that added it

    def without_stage(self, stage: str) -> str | None:
        """Return the setting that removes a stage, if there is one."""
        if stage not in self.removable:
            return None
        if self.has_run_config:
            return f"robustcomp.strategy.stages.{stage} = false"
        return f'stages={{"{stage}": False}}'

    def in_words(self, round_: int) -> str | None:
        """Return a sentence for an alarm in a round, without its full stop; None if neither can be the cause."""
        suspects = []
        if self.momentum is not None:
            last_round, stage = self.momentum
            setting = self.without_stage(stage)
            if setting is None:
                setting = f"a run without {printable(stage, 64)}, see docs/reference/defence.md#change-a-stage"
            if 0 <= round_ - last_round <= RECENT:
                suspects.append(f"momentum (test it with {setting})")
        if self.lossy and self.lossless is not None:
            suspects.append(f"rounding (test it with {self.lossless})")
        if not suspects:
            return None
        return f"The cause may also be the plugin's {' or its '.join(suspects)}"


def is_lossy(request: RoundRequest, downlink: Downlink | None) -> bool:
    """Whether a round's updates or its model may be rounded on their way. `Arraywise` sends a small model exactly."""
    is_small = is_small_model(request.layout.shapes)
    if downlink is not None and not is_small:
        return True
    compressors = (span.compressor.plain or span.compressor for span in request.spans)
    exact_kinds = (Identity, Arraywise) if is_small else (Identity,)
    return not all(isinstance(compressor, exact_kinds) for compressor in compressors)
