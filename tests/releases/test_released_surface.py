"""Programs written against a release find its names, parameters, flags, settings and routes."""

from pathlib import Path

import pytest

from tests.releases import surface

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

HERE = Path(__file__).parent
RELEASES = (HERE / "releases.txt").read_text().split()

# Since the last release. Each has an upgrade step in the changelog.
CHANGED_DEFAULTS = ()

# These take their former arguments too, which no single signature can show; test_deprecated_aliases.py calls them.
ADAPTED = {"caecbb0": ("call .settings:build_strategy ", "call .theory:Coverage ")}


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_the_surface_of_a_release_still_resolves(release):
    breaks = surface.breaks((HERE / release / "surface.txt").read_text("utf-8"))
    breaks = [line for line in breaks if not line.startswith(ADAPTED.get(release, ()))]
    if release != RELEASES[-1]:  # the last release's defaults hold
        breaks = [line for line in breaks if " the default of " not in line or " is gone, " in line]
    assert not "\n".join(line for line in breaks if not line.endswith(CHANGED_DEFAULTS))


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
