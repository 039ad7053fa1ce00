"""Renamed members keep their released names."""

from dataclasses import replace

import pytest
import torch

from flwr_robustcomp import Drive, RobustCompressed
from flwr_robustcomp.filters import GeometricMedian
from flwr_robustcomp.strategies import Outcome


@pytest.mark.parametrize("name", ["reach", "norm_bound"])
def test_an_override_counts_under_either_name(name):
    mixin = type("Doubling", (), {name: lambda self, m, trim: 2 * getattr(super(mixin, self), name)(m, trim)})
    doubled = type("Doubled", (mixin, GeometricMedian), {})
    plain, changed = (
        RobustCompressed(compressor=Drive(), filters=kind(), length_screen=None) for kind in (GeometricMedian, doubled)
    )
    assert changed.reach(20) == changed.norm_bound(20) == 2 * plain.norm_bound(20) < 100


def test_a_field_is_given_and_read_under_either_name():
    first, second = {"a": torch.ones(1)}, {"b": torch.ones(1)}
    outcome = Outcome(torch.zeros(1), [1.0], aside=first)
    assert outcome.buffers is outcome.aside is first
    assert replace(outcome, aside=second).buffers is replace(outcome, buffers=second).aside is second
