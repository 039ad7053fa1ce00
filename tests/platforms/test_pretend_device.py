"""Runs on_pretend_device.py in a process of its own."""

import subprocess
import sys
from pathlib import Path

import pytest
from torch.utils import backend_registration

CASES = Path(__file__).with_name("on_pretend_device.py")


@pytest.mark.processes
@pytest.mark.skipif(
    not hasattr(backend_registration, "_setup_privateuseone_for_python_backend"),
    reason="this PyTorch cannot define a device in Python",
)
def test_everything_passes_on_the_pretend_device():
    command = [sys.executable, "-m", "pytest", str(CASES), "--tb=short", "-p", "no:cacheprovider"]
    result = subprocess.run(command, cwd=CASES.parents[2], capture_output=True, encoding="utf-8", errors="replace", check=False)
    assert result.returncode == 0, result.stdout + result.stderr
