"""A wheel's tag is one that the machine which built it accepts."""

import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from packaging import tags

HOOK = Path(__file__).parents[2] / "hatch_build.py"


@pytest.mark.parametrize(
    ("accepted", "expected"),
    [
        (list(tags.mac_platforms((15, 6), "arm64")), "macosx_15_0_arm64"),
        (["manylinux_2_36_x86_64", "manylinux2014_x86_64", "linux_x86_64"], "linux_x86_64"),
        (["musllinux_1_2_aarch64", "linux_aarch64"], "linux_aarch64"),
        (["win_amd64"], "win_amd64"),
    ],
)
def test_the_tag_is_accepted_here_and_promises_no_other_linux(accepted, expected, monkeypatch):
    monkeypatch.setitem(sys.modules, "hatchling.builders.hooks.plugin.interface", SimpleNamespace(BuildHookInterface=list))
    monkeypatch.setattr(tags, "platform_tags", lambda: iter(accepted))
    assert runpy.run_path(str(HOOK))["_platform_tag"]() == expected
