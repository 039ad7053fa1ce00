"""A compressor that adapts itself to a round or to a part of the vector keeps its class and its attributes."""

import pytest

from flwr_robustcomp.compressors import COMPRESSORS, Drive

OPTIONS = {
    "low-rank": {"rank": 1},
    "top-k": {"ratio": 0.5, "values": Drive()},
    "random-k": {"ratio": 0.5, "shared": True},
    "sparse-ternary": {"ratio": 0.5},
    "non-zeros": {"values": Drive()},
}


@pytest.mark.parametrize("name", COMPRESSORS)
def test_a_subclass_with_its_own_constructor_survives(name):
    class Tagged(COMPRESSORS[name]):
        def __init__(self, tag):
            super().__init__(**OPTIONS.get(name, {}))
            self.tag = tag

    compressor = Tagged("mine")
    for adapted in (compressor.for_round(3), compressor.for_part(10, 100), compressor.for_shapes([(10, 10)])):
        assert type(adapted) is Tagged and adapted.tag == "mine"
