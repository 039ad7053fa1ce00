"""The settings that bring back the defence of an earlier release, or a stage of it."""

from flwr_robustcomp.strategies.defence.recorded_chain import CHAIN_OF_0_5

OF_0_7 = "flwr_robustcomp.strategies.defence.earlier.leniency:FirstRoundLeniency"

STAGES_OF_V4 = 'strategy.filters = "opposition+length-clipping+array-clipping+coordinate-clipping+excess"'

OF_0_5 = {"strategy.filters": CHAIN_OF_0_5}
