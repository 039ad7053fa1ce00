"""A refusal names the array that differs, wherever it stands in a large model."""

import random

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_robustcomp import Checkpointed, ConfigurationError
from flwr_robustcomp._internal.differences import array_differences
from flwr_robustcomp.simulations import InProcessGrid
from tests.checkpoints.two_lines import client
from tests.support.federation import record

SHAPES = {f"encoder.block{number // 12}.layer{number % 12}.weight": (2, 3) for number in range(60)}


@pytest.mark.parametrize("seed", range(5))
def test_one_changed_array_is_named_alone(seed):
    name = random.Random(seed).choice(list(SHAPES))
    without = {key: shape for key, shape in SHAPES.items() if key != name}
    for expected, got in ((SHAPES, without), (without, SHAPES), (SHAPES, SHAPES | {name: (3, 2)})):
        assert [key for key in SHAPES if key in array_differences(expected, got)] == [name]
    assert not array_differences(SHAPES, dict(reversed(SHAPES.items())))


@pytest.mark.parametrize("prefix", ["module.", "_orig_mod.", "module._orig_mod.", "encoder."])
@pytest.mark.parametrize("inside", ["", "encoder.", "encoder.block3."])
def test_a_wrappers_prefix_is_named_in_both_directions(prefix, inside):
    wrapped = [name.replace(inside, inside + prefix, 1) for name in SHAPES]
    assert f"has the prefix '{prefix}'" in array_differences(SHAPES, wrapped)
    assert f"lacks the prefix '{prefix}'" in array_differences(wrapped, SHAPES)
    assert "prefix" not in array_differences(SHAPES, [*wrapped[:-1], "other"])


def test_a_peers_names_give_one_short_line():
    text = array_differences(SHAPES, [f"\x1b{'a' * 10_000}\n{number}" for number in range(60)])
    assert text.isprintable() and len(text) < 250


@pytest.mark.parametrize(
    ("shapes", "run", "named"),
    [
        (SHAPES | {"head": (12, 3)}, "a", r"'head'.*\[12, 3\].*\[10, 3\]"),
        ({"head": (10, 3)} | SHAPES, "a", "order.*'head'"),
        (SHAPES | {"head": (10, 3)}, "b", "xb'.*xa'"),
    ],
)
def test_a_refused_checkpoint_names_the_difference(shapes, run, named, tmp_path):
    def start(shapes, run):
        model = record({name: np.zeros(shape, "f4") for name, shape in shapes.items()})
        with InProcessGrid(client(), 2) as grid:
            Checkpointed(FedAvg(), tmp_path, run="x" * 300 + run).start(grid, model, 0)

    start(SHAPES | {"head": (10, 3)}, "a")
    with pytest.raises(ConfigurationError, match=named):
        start(shapes, run)
