"""Try another version of Flower: a virtual environment with it, the fast tests, and ``flwr run`` on the robust quickstart.

    make test-flower VERSION=1.38
    make test-flower VERSION=nightly

The environment has the pins of constraints.txt, but for those that this Flower does not allow. Tools that only check the source
(mypy, ruff, mkdocs) are left out, because their own requirements shut out older versions of Flower.

With the oldest Flower, the default, every other direct dependency is at its lowest declared version that resolves. Torch keeps
its pin, because its older releases on PyPI bring gigabytes of CUDA.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tomllib
import venv
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

__all__ = ["ABOUT_FLOWER", "NIGHTLY", "TOUCHES", "Flower", "allowed_pins", "main", "oldest_version", "requirement_of"]

ROOT = Path(__file__).parents[1]

NIGHTLY = "nightly"
"""The version that stands for the newest build of flwr-nightly."""

EXTRAS = "data,simulation,test"

ABOUT_FLOWER = ("tests/wire/flower", "tests/strategies/flower", "tests/strategies/hosting", "tests/strategies/old_api")
"""The tests of Flower's internals and of its own strategies. CI runs their slow ones on the oldest Flower too."""

_HONEST_APPS = "tests/integration/test_honest_apps.py"
_SLOW_CHOICE = "not (replies_of_a_deep_model or holds_no_dense_model or (honest_apps and not overriding))"
"""Leaves out the slow tests that only repeat our own arithmetic, which takes long without kernels."""

TOUCHES = (
    *ABOUT_FLOWER,
    # Flower's messages, grids and apps.
    "tests/clients/state",
    "tests/clients/test_incoming.py",
    "tests/clients/test_old_clients.py",
    "tests/clients/test_old_mods.py",
    "tests/clients/test_unusual_replies.py",
    "tests/simulations/engines/test_in_process_grid.py",
    *(f"tests/strategies/downlink/test_{name}.py" for name in ("encoder", "encoder_state", "resends", "told")),
    "tests/strategies/replies",
    "tests/strategies/streaming",
    "tests/strategies/decompressed/test_decompressed.py",
    "tests/wire/test_wire.py",
    # The other dependencies.
    "tests/checkpoints/test_checkpointed.py",
    "tests/checkpoints/test_snapshot.py",
    "tests/cli/test_cli_install.py",
    "tests/compressors/coding/test_entropy.py",
    "tests/test_settings.py",
    # Each part of the default, on the lowest NumPy and without kernels.
    "tests/compressors/test_golden.py",
    "tests/defence/test_default.py",
    "tests/defence/test_inputs.py",
    "tests/defence/test_response.py::test_the_default_and_the_strict_chain_have_the_stage",
    "tests/defence/root/test_root_witness.py",
    "tests/strategies/bits/test_auto_bits.py::test_a_pretrained_layer_folds_as_far_as_allowed_and_a_new_head_does_not",
    "tests/strategies/bits/test_below_one_bit.py::test_the_defence_and_the_root_drop_reversed_updates",
)
"""The quick tests that can tell the oldest environment from the usual one."""

_PIN = re.compile(r"^([A-Za-z0-9][A-Za-z0-9._-]*)==(\S+)$")


@dataclass(frozen=True, slots=True)
class Flower:
    """A release of Flower: its exact version, and what it requires with the extra "simulation"."""

    version: str
    requirements: tuple[Requirement, ...]


def oldest_version(pyproject: str) -> str:
    """Return the oldest version of Flower that a pyproject.toml allows."""
    for text in tomllib.loads(pyproject)["project"]["dependencies"]:
        requirement = Requirement(text)
        if requirement.name == "flwr":
            return min((part.version for part in requirement.specifier if part.operator == ">="), key=Version)
    raise ValueError("pyproject.toml must depend on flwr")


def _declared(pyproject: str) -> list[Requirement]:
    """Return the requirements that are tested at their lowest versions: those of the package and its simulations."""
    project = tomllib.loads(pyproject)["project"]
    extras = project["optional-dependencies"]
    requirements = map(Requirement, [*project["dependencies"], *extras["demo"], *extras["simulation"], *extras["data"]])
    return [requirement for requirement in requirements if requirement.name not in (project["name"], "torch")]


def requirement_of(version: str) -> str:
    """Return what to ask pip for; "1.38" means the newest 1.38.x.

    Raises
    ------
    ValueError
        If the version is none.
    """
    if version == NIGHTLY:
        return "flwr-nightly"
    if not re.fullmatch(r"\d+\.\d+(\.\d+)?", version):
        raise ValueError(f"VERSION must be like 1.38, 1.38.0 or {NIGHTLY}, got {version!r}")
    return f"flwr=={version}" if version.count(".") == 2 else f"flwr=={version}.*"


def allowed_pins(constraints: str, requirements: Iterable[Requirement], flwr: str | None) -> str:
    """Return constraints without the pins that requirements exclude, and with Flower itself pinned.

    Parameters
    ----------
    constraints : str
        Lines ``name==version``; all others are dropped.
    requirements : iterable of Requirement
        Those of the Flower to be installed.
    flwr : str, optional
        Its exact version; by default the pin of Flower is kept as it is.
    """
    wanted = {canonicalize_name(r.name): r.specifier for r in requirements if _applies(r)}
    kept = []
    for line in constraints.splitlines():
        pin = _PIN.match(line)
        if pin is None:
            continue
        name, version = canonicalize_name(pin[1]), pin[2]
        if name == "flwr":
            version = flwr or version
        elif name in wanted and not wanted[name].contains(version, prereleases=True):
            continue
        kept.append(f"{pin[1]}=={version}\n")
    return "".join(kept)


def main(arguments: Sequence[str] | None = None) -> int:
    """Make the environment, run the tests in it, and say what passed; return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m scripts.flower_version", description=__doc__)
    oldest = oldest_version((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    parser.add_argument("version", nargs="?", default=oldest, help=f"such as 1.38, or {NIGHTLY} (default: {oldest})")
    parser.add_argument("--out", type=Path, default=ROOT / "out" / "flower", help="folder of the environments")
    parser.add_argument("--touches", action="store_true", help="only the tests that go through Flower, without kernels")
    options = parser.parse_args(arguments)
    try:
        requirement_of(options.version)
    except ValueError as error:
        parser.error(str(error))
    folder = (options.out / options.version).resolve()
    python = folder / "bin" / "python"
    version = _make_environment(folder, python, options.version, lowest=options.version == oldest)
    if options.touches:
        os.environ.setdefault("ROBUSTCOMP_KERNELS", "numpy")  # as a user without a compiler has it
        failed = _pytest(python, "-m", "not slow", *TOUCHES)
        failed |= _pytest(python, "-m", "slow and not processes", "-k", _SLOW_CHOICE, *ABOUT_FLOWER, _HONEST_APPS)
    else:
        failed = _pytest(python, *_SPREAD, "-m", "not processes and not deployment", "tests")
    quickstart = _pytest(python, "-m", "processes", "tests/integration/test_quickstart.py")
    for what, status in (("tests", failed), ("flwr run on examples/quickstart-robust", quickstart)):
        print(f"Flower {version}, {what}: {'failed' if status else 'passed'}")
    return 1 if failed or quickstart else 0


_SPREAD = ("--numprocesses", "auto", "--maxprocesses", "8", "--dist", "loadgroup")


def _applies(requirement: Requirement) -> bool:
    return requirement.marker is None or requirement.marker.evaluate({"extra": "simulation"})


def _make_environment(folder: Path, python: Path, version: str, *, lowest: bool) -> str:
    """Install into the environment unless it is as it should be; return the exact version of its Flower."""
    if not python.exists():
        print(f"Making {folder} (a few minutes the first time) ...", flush=True)
        venv.create(folder, with_pip=True)
    flower = _look_up(python, f"{version}.0" if lowest and version.count(".") == 1 else version)
    pins = (ROOT / "constraints.txt").read_text(encoding="utf-8")
    constraints = folder / "constraints.txt"
    text = allowed_pins(pins, flower.requirements, None if version == NIGHTLY else flower.version)
    done = folder / "installed.txt"
    wanted = f"{flower.version}\n{(ROOT / 'pyproject.toml').read_text(encoding='utf-8')}\n{text}"
    if done.exists() and done.read_text(encoding="utf-8") == wanted:
        return flower.version
    done.unlink(missing_ok=True)
    constraints.write_text(text, encoding="utf-8")
    if lowest:
        _lower_pins(constraints)
    # uv is several times as fast as pip, but only pip's settings may lead to a CPU build of PyTorch.
    # ByzFL comes without its dependencies, as in `make setup`.
    _pip(python, "install", "--no-compile", "--no-deps", "--constraint", str(constraints), "torch", "byzfl")
    command = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--python", str(python)]
    subprocess.run([*command, "--constraints", str(constraints), "--editable", f".[{EXTRAS}]"], cwd=ROOT, check=True)
    if version == NIGHTLY:  # which has another name, and the same files
        _pip(python, "uninstall", "--yes", "flwr")
        _pip(python, "install", "--force-reinstall", "--no-deps", f"flwr-nightly=={flower.version}")
        _pip(python, "install", "--constraint", str(constraints), f"flwr-nightly=={flower.version}")
    done.write_text(wanted, encoding="utf-8")
    return flower.version


def _lower_pins(constraints: Path) -> None:
    """Rewrite a file of pins: direct dependencies as low as they resolve, and the others unchanged where they still fit."""
    requirements = _declared((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    pins = _read_pins(constraints)
    # uv, which comes with Flower, prefers the pins in its output file, except for packages that it is told to choose again.
    command = [sys.executable, "-m", "uv", "pip", "compile", "-", "--quiet", "--python", sys.executable, "--no-build"]
    command += ["--resolution=lowest-direct", f"--output-file={constraints}"]
    command += [f"--upgrade-package={requirement.name}" for requirement in requirements]
    subprocess.run(command, input="\n".join(map(str, requirements)), text=True, check=True)
    pins |= _read_pins(constraints)
    constraints.write_text("".join(f"{name}=={version}\n" for name, version in pins.items()), encoding="utf-8")
    print("Lowest versions:", *sorted({f"{r.name}=={pins[r.name]}" for r in requirements if r.name in pins}), flush=True)


def _read_pins(file: Path) -> dict[str, str]:
    lines = file.read_text(encoding="utf-8").splitlines()
    return {canonicalize_name(pin[1]): pin[2] for pin in map(_PIN.match, lines) if pin}


def _look_up(python: Path, version: str) -> Flower:
    """Ask pip which release a version stands for, and what that one requires."""
    asked = ("install", "--dry-run", "--ignore-installed", "--no-deps", "--report", "-", requirement_of(version))
    pre = ("--pre",) if version == NIGHTLY else ()
    (found,) = json.loads(_pip(python, *asked, *pre))["install"]
    metadata = found["metadata"]
    return Flower(metadata["version"], tuple(Requirement(text) for text in metadata.get("requires_dist", ())))


def _pip(python: Path, *arguments: str) -> str:
    command = [str(python), "-m", "pip", "--quiet", "--disable-pip-version-check", *arguments]
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout


def _pytest(python: Path, *arguments: str) -> int:
    environ = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.run([str(python), "-m", "pytest", "-p", "no:cacheprovider", *arguments], cwd=ROOT, env=environ).returncode


if __name__ == "__main__":
    sys.exit(main())
