"""The contract of attacks, held by every member of the registry."""

from __future__ import annotations

import math

import pytest

from flwr_robustcomp import ConfigurationError
from flwr_robustcomp.simulations import attacks
from flwr_robustcomp.testing import check_attack
from tests.support.effort import effort
from tests.support.parts.attacks import READY


@pytest.mark.slow
@pytest.mark.parametrize("name", READY)
def test_every_attack_keeps_every_promise(name: str) -> None:
    check_attack(READY[name](), examples=effort(4, 30))


BAD_OPTIONS = [
    (attacks.UnderEigenvalue, "slack", 1.0),
    (attacks.UnderEigenvalue, "trim", -1),
    (attacks.Spread, "directions", 0),
    (attacks.Decoys, "groups", 0),
    (attacks.Drift, "z", 0.0),
    (attacks.UnderThreshold, "noise", -1.0),
    (attacks.HiddenTails, "margin", 0.0),
    (attacks.ClusterMimic, "share", 1.5),
    (attacks.Cliques, "size", 0),
    (attacks.ClipAware, "trim", -1),
    (attacks.ClipAware, "filters", "directions+spectre"),
    (attacks.WarmUp, "rounds", 0),
    (attacks.WarmUp, "share", 0.0),
    (attacks.WarmUp, "turn", math.inf),
    (attacks.ResidualPumping, "wait", 0),
    (attacks.ResidualPumping, "push", 0.0),
    (attacks.CancellingPairs, "length", 0.0),
    (attacks.CancellingPairs, "push", 0.0),
    (attacks.Swamp, "length", -1.0),
    (attacks.Swamp, "share", 1.0),
    (attacks.LittleIsEnough, "z", math.inf),
    (attacks.InnerProduct, "epsilon", 0.0),
    (attacks.MinMax, "direction", "up"),
    (attacks.Mimic, "warmup", 0),
    (attacks.UnderThreshold, "trim", -1),
    (attacks.UnderThreshold, "margin", 1.0),
    (attacks.Bounce, "period", 0),
    (attacks.SlowDrift, "z", 0.0),
    (attacks.SlowDrift, "rounds", 0),
    (attacks.Rod, "length", 0.0),
    (attacks.Rod, "push", -1.0),
    (attacks.RodWithResiduals, "length", math.inf),
    (attacks.RodWithResiduals, "push", 0.0),
    (attacks.RodWithResiduals, "rungs", 0),
    (attacks.Spike, "length", 0.0),
    (attacks.Spike, "coordinates", 0),
    (attacks.MostAgreedSignFlip, "share", 0.0),
    (attacks.MostAgreedSignFlip, "share", 1.5),
]


@pytest.mark.parametrize(("attack", "option", "value"), BAD_OPTIONS)
def test_a_bad_option_is_refused_with_its_name_and_value(attack, option, value):
    with pytest.raises(ConfigurationError, match=f"{option} must be .*, got ") as caught:
        attack(**{option: value})
    assert str(value).rpartition("+")[2] in str(caught.value)
