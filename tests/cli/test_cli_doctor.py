"""What `robustcomp doctor` finds: versions, and who does the work."""

from __future__ import annotations

from pathlib import Path

import pytest

from flwr_robustcomp import kernels
from flwr_robustcomp.cli import listing as doctor
from flwr_robustcomp.wire.flower import versions


def test_it_names_versions_kernels_and_threads() -> None:
    found = dict(doctor.findings())
    assert found["Flower"].startswith(versions.flower_version())
    assert found["kernels"].startswith(kernels.in_use())
    assert " cores" in found["threads"]


def test_without_kernels_it_says_how_to_get_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernels, "available", lambda: (kernels.NUMPY,))
    assert "python -m flwr_robustcomp.kernels" in dict(doctor.findings())["kernels"]


def test_what_is_not_installed_names_its_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "package_version", lambda name="flwr-robustcomp": None)
    assert "extra simulation" in dict(doctor.findings())["ray"]


@pytest.mark.parametrize(
    ("installed", "verdict"),
    [
        ("1.42.0", " ("),
        *((old, ", untested") for old in ("1.9.0", "1.43.0.dev9", "unknown")),
        *((new, ", newer") for new in ("1.43.0.dev20261027", "1.43.0", "1.100.0")),
    ],
)
def test_it_says_whether_this_flower_was_tested(monkeypatch: pytest.MonkeyPatch, installed: str, verdict: str) -> None:
    monkeypatch.setattr(versions, "TESTED", ("1.42.0", "1.43.0.dev20261026"))
    monkeypatch.setattr(versions, "flower_version", lambda: installed)
    row = dict(doctor.findings())["Flower"]
    assert row.startswith(installed + verdict) and all(version in row for version in versions.TESTED)


def test_the_manual_and_the_pins_agree_on_the_tested_versions() -> None:
    manual, pins = (
        (Path(__file__).parents[2] / name).read_text("utf-8") for name in ("docs/reference/installation.md", "constraints.txt")
    )
    assert all(f"| {version} |" in manual for version in versions.TESTED)
    assert any(f"flwr=={version}" in pins.split() for version in versions.TESTED)
