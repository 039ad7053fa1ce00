"""``make wheels``: the files of a release for this system, each installed in an empty environment and tried there.

The kernels need nothing but the C library's oldest functions, so that a wheel made on any Linux serves all of them; auditwheel
looks at that, and writes it into the wheel's tag. A wheel for another system is made on that system.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import uuid
import venv
from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness.machine import free_ports
from benchmarks.harness.processes import Family

__all__ = ["deploy", "install_and_try", "main", "make"]

ROOT = Path(__file__).parents[1]

_TRY = Path(__file__).with_name("train_installed.py")


def make(out: Path) -> list[Path]:
    """Build the source archive, and from it the wheel; return their paths.

    Raises
    ------
    subprocess.CalledProcessError
        If a step fails; what it printed stands above.
    """
    out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        _run(sys.executable, "-m", "build", "--outdir", scratch, str(ROOT))
        (archive,) = Path(scratch).glob("*.tar.gz")
        (wheel,) = Path(scratch).glob("*.whl")
        if "-linux_" in wheel.name:
            _run(sys.executable, "-m", "auditwheel", "repair", "--wheel-dir", f"{scratch}/tagged", str(wheel))
            (wheel,) = Path(scratch, "tagged").glob("*.whl")
        return [Path(shutil.move(file, out / file.name)) for file in (archive, wheel)]


def install_and_try(file: Path) -> None:
    """Install a file in an empty environment, train below one bit, and run the commands outside a clone."""
    with tempfile.TemporaryDirectory() as folder:
        venv.create(folder, with_pip=True)
        scripts = Path(folder, "Scripts" if sys.platform == "win32" else "bin")
        pins = ("--constraint", str(ROOT / "constraints.txt"))
        _run(str(scripts / "python"), "-m", "pip", "install", "--quiet", "--disable-pip-version-check", *pins, str(file))
        _run(str(scripts / "python"), str(_TRY), cwd=folder)
        _run(str(scripts / "robustcomp"), "doctor", cwd=folder)
        _run(str(scripts / "robustcomp"), "new", "my-app", cwd=folder)
        _run(str(scripts / "python"), "-m", "pip", "install", "--quiet", "--disable-pip-version-check", *pins, f"{file}[demo]")
        _run(str(scripts / "robustcomp"), "demo", "--set", "rounds=2", cwd=folder)


def deploy(wheel: Path) -> None:
    """Run the federation of docs/reference/deployment.md as written, but on free ports; `RuntimeError` unless it trains."""
    page = (ROOT / "docs/reference/deployment.md").read_text(encoding="utf-8")
    section = page.partition("## A federation on one machine")[2].partition("\n## ")[0]
    link, *nodes = free_ports(6)
    script = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL)).replace("8000", str(link))
    script = f"PORTS=({' '.join(map(str, nodes))})\n" + script.replace("910$i", "${PORTS[$i]}")
    token = uuid.uuid4().hex
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("FLWR_", "PYTHON"))}
    environment |= {"WHEEL": str(wheel.resolve()), "PIP_CONSTRAINT": str(ROOT / "constraints.txt"), "COLUMNS": "200"}
    environment |= {"FLWR_DISABLE_UPDATE_CHECK": "1", "DEPLOYMENT_TOKEN": token}
    with tempfile.TemporaryDirectory() as folder, Path(folder, "log").open("w+", encoding="utf-8") as log:
        try:
            subprocess.run(["bash", "-c", script], cwd=folder, env=environment, stdout=log, stderr=log, timeout=1800)
        finally:
            Family(f"DEPLOYMENT_TOKEN={token}").end(grace=5.0)
        log.seek(0)
        printed = log.read()
    if len(re.findall(r"kept \d, trimmed \d, rejected 0 ", printed)) != 2 or "finished:completed" not in printed:
        raise RuntimeError(f"the documented deployment did not train:\n{printed[-5000:]}")
    print("the documented deployment trains on stock SuperNodes")


def main(arguments: Sequence[str] | None = None) -> None:
    """Make the files and try them."""
    parser = argparse.ArgumentParser(prog="python -m scripts.wheels", description=str(__doc__).partition("\n")[0])
    parser.add_argument("--out", type=Path, default=Path("out/dist"), help="folder for the files")
    for file in make(parser.parse_args(arguments).out):
        print(f"== {file}", flush=True)
        install_and_try(file)
        if file.suffix == ".whl" and sys.platform == "linux":
            deploy(file)


def _run(*command: str, cwd: str | None = None) -> None:
    # auditwheel looks for patchelf on the path, and that is beside this Python, activated or not.
    path = os.pathsep.join((str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)))
    subprocess.run(command, check=True, cwd=cwd, env={**os.environ, "PATH": path})


if __name__ == "__main__":
    main()
