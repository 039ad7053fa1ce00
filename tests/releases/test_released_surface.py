"""Programs written against the latest release find its names, parameters, flags, settings and routes."""

import re

import pytest

from tests.releases import surface
from tests.releases.conftest import HERE, RELEASES

CHANGED = (
    # Deprecated or former names
    r"attributes \.:ByzFL (centre|step) ",
    r"attributes \.:CompressionMod (compressor|granularity) ",
    r"attributes \.:RobustCompressed (clipping|step_state) ",
    r"attributes \S+:(CompressedStrategy|Decompressed) account ",
    r"attributes \.stages:(RootWitness|Stage) learns ",
    r"call \S+:(Filter|RobustCompressed|Rule)\.reach ",
    r"call \S+:(Compressor\.check_shapes|CompressedStrategy\.conclude|CompressedStrategy\.skip) ",
    r"\w+ \S+:(LowRank vectors|Spectral calm|Directions heterogeneity|Outcome aside) ",
    r"\w+ \.stages:Survivors (learnt|length_shares|lengths|momentum|root|rows) ",
    r"\w+ \.stages:Survivors (runs|shortest|silenced|vectors|verdict|weakened) ",
    r"call \.stages:Survivors \w+ has another position",
    # Former peers
    r"\w+ \.compressors\.coding\.legacy\b",
    r"\w+ \S+:\w+[. ](upgraded|writer_of|older_versions|requantised|read_reply|least_error|legacy_draws) ",
    r"call \.wire:stype_of version ",
    # Defaults
    r"call \.:Checkpointed the default of keep ",
    r"call \.filters:Spectral the default of resume_slack ",
    r"call \.strategies\.hosting:Combined the default of raised ",
)
"""The breaks since the latest release. The changelog has a step for each that the manual showed."""


@pytest.mark.slow
def test_the_surface_of_the_latest_release_still_resolves():
    breaks = surface.breaks((HERE / RELEASES[-1] / "surface.txt").read_text("utf-8"))
    assert not "\n".join(line for line in breaks if not any(re.match(pattern, line) for pattern in CHANGED))
    assert [pattern for pattern in CHANGED if not any(re.match(pattern, line) for line in breaks)] == []


@pytest.mark.parametrize(
    "fact",
    [
        "import . Missing",
        "import .missing QSGD",
        "call .:QSGD levels=32, missing=1",
        "call .:QSGD levels=31",
        "call .:QSGD contraction=False, levels=32",
        "call .:LowRank",
        "call .:QSGD.missing",
        "attributes .:QSGD missing",
        "bases .:QSGD .:Filter",
        "abstract .compressors:Compressor delta",
        "registry .compressors:COMPRESSORS missing",
        "settings .:Settings *, missing=None",
        "command missing",
        "command run <1>, *, --missing=None",
        "routes watch /missing",
    ],
)
def test_each_kind_of_break_is_noticed(fact):
    assert surface.breaks(fact)
