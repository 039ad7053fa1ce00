"""What `robustcomp doctor` finds: versions, and who does the work."""

from __future__ import annotations

import importlib.metadata

import pytest

from flwr_robustcomp import kernels
from flwr_robustcomp.cli import doctor


def test_it_names_versions_kernels_and_threads() -> None:
    found = dict(doctor.findings())
    assert found["Flower"].startswith(importlib.metadata.version("flwr")) and ">=" in found["Flower"]
    assert found["kernels"].startswith(kernels.in_use())
    assert " cores" in found["threads"]


def test_without_kernels_it_says_how_to_get_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernels, "available", lambda: (kernels.NUMPY,))
    assert "python -m flwr_robustcomp.kernels" in dict(doctor.findings())["kernels"]


def test_what_is_not_installed_names_its_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "package_version", lambda name="flwr-robustcomp": None)
    assert dict(doctor.findings())["ray"] == "not installed; for simulations on Ray: the extra simulation"
