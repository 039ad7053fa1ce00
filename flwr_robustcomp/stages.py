"""The stages of the defence, which the option ``stages`` tunes, replaces or removes one at a time.

A round asks four questions, and each stage answers one. In the formulas, t is the number of attackers that ``trim`` expects.

- How long may an update be? `NormLimit` and `ArrayLimit`.
- How much does each node count? `Leniency`, `SizeFading`, `Lookalikes` or `LookalikeScreen`, `Response`, `Reputation`,
  `TriggerScreen` and `InputScreen`. `Comparison` measures the cosines for them. With clean examples, `RootWitness` runs first.
- What is their sum? `CoordinateLimit` and `Overreach`.
- How far does the model move? `CatchUp`.

No stage names another. Each takes and returns the `Survivors`, on which it may leave a note such as `Directions`.

Examples
--------
>>> from flwr.serverapp.strategy import FedAvg
>>> from flwr_robustcomp import configured_strategy
>>> from flwr_robustcomp.stages import Reputation
>>> strategy = configured_strategy(FedAvg(), {}, stages={"reputation": Reputation(memory=0.9), "catch-up": False})
>>> strategy.defence_stages[-1].name
'overreach'
"""

from __future__ import annotations

from flwr_robustcomp.defence.default import default_defence
from flwr_robustcomp.defence.root.judge import Judge
from flwr_robustcomp.defence.root.witness import RootWitness
from flwr_robustcomp.defence.stage import Stage
from flwr_robustcomp.defence.stages.catch_up import CatchUp
from flwr_robustcomp.defence.stages.comparison import Comparison
from flwr_robustcomp.defence.stages.inputs import InputScreen
from flwr_robustcomp.defence.stages.leniency import Leniency
from flwr_robustcomp.defence.stages.limits import ArrayLimit, CoordinateLimit, NormLimit
from flwr_robustcomp.defence.stages.lookalikes import Lookalikes, LookalikeScreen
from flwr_robustcomp.defence.stages.overreach import Overreach
from flwr_robustcomp.defence.stages.reputation import Reputation
from flwr_robustcomp.defence.stages.response import Response
from flwr_robustcomp.defence.stages.size_fading import SizeFading
from flwr_robustcomp.defence.stages.triggers import TriggerScreen
from flwr_robustcomp.defence.survivors import Directions, RunContext, Survivors

__all__ = [
    "ArrayLimit",
    "CatchUp",
    "Comparison",
    "CoordinateLimit",
    "Directions",
    "InputScreen",
    "Judge",
    "Leniency",
    "LookalikeScreen",
    "Lookalikes",
    "NormLimit",
    "Overreach",
    "Reputation",
    "Response",
    "RootWitness",
    "RunContext",
    "SizeFading",
    "Stage",
    "Survivors",
    "TriggerScreen",
    "default_defence",
]
