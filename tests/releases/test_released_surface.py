"""Programs that follow the manual of 0.10.0 or a later release find its names, parameters, flags, settings and routes."""

import re

import pytest

from tests.releases import surface
from tests.releases.conftest import HERE, PEERS, V10

_SINCE_0_10 = (
    # Members and parameters that only served older programs
    r"attributes \.:ByzFL (centre|step) ",
    r"attributes \.:CompressionMod (compressor|granularity) ",
    r"attributes \.:RobustCompressed clipping ",
    r"attributes \S+:(CompressedStrategy|Decompressed) account ",
    r"\w+ \S+:(LowRank vectors|Spectral calm|Outcome aside) ",
    r"attributes \.stages:Survivors (learnt|momentum|root|rows|runs|vectors|weakened) ",
    # Settings and stages that only imitated a release
    r"\w+ \.:(Downlink least_error|RandomK legacy_draws) ",
    r"registry stages (length-clipping|coordinate-clipping|strict-coordinate-clipping|excess|extrapolation|learnt-weights) ",
    # The stage that `trigger-screen` replaces
    r".*(InputWatch|input-watch)",
    r"attributes \.stages:InputScreen period ",
    # Only the server builds these.
    r"call \.stages:(Directions|Survivors) ",
    # Names that the manual links in their source file, which has moved
    r"import \.(downlink DOWNLINKS|records\.record RoundRecord) ",
    # Defaults
    r"call \.:Checkpointed the default of keep ",
    r"call \.filters:Spectral the default of resume_slack ",
    r"call \S+ the default of pattern is 'contrast'",
    r"call \.strategies:RobustLearningRate the default of threshold ",
)

_ONE_DOWNLINK = (r"\w+ \.:Downlink ", r"registry downlinks quantised ")

_ONE_DEFENCE = (
    r"(import|registry) \.?filters (?i:groups|opposition|profile) ",
    r"\w+ \.filters:(Groups|Opposition|Profile|Beside agreement|Vectors agreement)\b",
    r"call \.stages:RunContext ",
)

CHANGED = {release: (*_ONE_DOWNLINK, *_ONE_DEFENCE) for release in PEERS} | {V10: (*_SINCE_0_10, *_ONE_DOWNLINK, *_ONE_DEFENCE)}
"""The breaks since each release. docs/guide/upgrade.md has a step for each that the manual showed."""

MASKED_DRIVE = r".*MaskedDrive"
"""`NonZeros` has taken its place."""

LEDGER_RECORDS = r"call \.strategies:Ledger\.(save|load) "
"""A strategy's ``state`` and ``restore`` have taken their place."""

PASSED_ON = r"call \.:Checkpointed\.start \w+ is gone"
"""It takes whatever the strategy's own ``start`` takes, which tests/checkpoints calls by position and by name."""


@pytest.mark.slow
@pytest.mark.parametrize("release", PEERS)
def test_the_surface_of_a_release_still_resolves(release):
    breaks = surface.breaks((HERE / release / "documented.txt").read_text("utf-8"))
    changed = CHANGED.get(release, ())
    assert not "\n".join(
        line
        for line in breaks
        if not any(re.match(pattern, line) for pattern in (*changed, LEDGER_RECORDS, MASKED_DRIVE, PASSED_ON))
    )
    assert [pattern for pattern in changed if not any(re.match(pattern, line) for line in breaks)] == []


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
        "registry compressors missing",
        "settings .:Settings *, missing=None",
        "command missing",
        "command run <1>, *, --missing=None",
        "routes watch /missing",
    ],
)
def test_each_kind_of_break_is_noticed(fact):
    assert surface.breaks(fact)
