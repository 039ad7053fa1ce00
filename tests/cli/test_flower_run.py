"""The suggested `flwr run` reaches Flower with its variables, in this system's shell."""

import subprocess
import sys

from flwr_robustcomp._internal.shell import shell_command
from flwr_robustcomp.cli.installation import flower_run

SCRIPT = """import os, sys
print(os.environ["FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION"], os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"], sys.argv[2])
"""


def test_the_shell_passes_on_the_variables(tmp_path, monkeypatch):
    for name in ("FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION", "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "echo.py").write_text(SCRIPT)
    command = flower_run("my app", 5).replace("flwr", shell_command(sys.executable, "echo.py"))
    assert subprocess.check_output(command, shell=True, cwd=tmp_path, text=True) == "1 0 my app\n"
