"""`robustcomp new`: create a Flower app that uses the plugin."""

from __future__ import annotations

import importlib.util
import json
import keyword
import re
from pathlib import Path
from typing import Annotated

import typer

from flwr_robustcomp.cli.console import QUIET, say, speak
from flwr_robustcomp.cli.installation import flower_run, requirement, shipped
from flwr_robustcomp.errors import ConfigurationError, require, require_one_of
from flwr_robustcomp.wire.flower import flower_version

FRAMEWORKS = {"pytorch": "examples/quickstart-robust", "numpy": "examples/apps/numpy/robust"}
"""The example app that `robustcomp new` copies as its template, by ML framework."""

_NODES = 5

_README = """# {name}

A Flower app that learns handwritten digits. Each client sends about two bits per coordinate, and up to a fifth of the
clients may be Byzantine.

```sh
{run}
```

Change the model, the data and the training loop in `{package}/task.py`. The lines of `pyproject.toml` that begin with
`robustcomp` set the compressor and the defence.

The first variable makes Flower use the packages that you have installed, so install those in `pyproject.toml`. The second
keeps Flower's Ray from accepting connections from the network. A local SuperLink that is already running sees neither.

`flwr-robustcomp` is on no package index, and needs a direct reference: `flwr-robustcomp @ URL`. Before the app goes to
other machines, give a wheel or a git URL that they can reach.
"""


def new_command(
    name: Annotated[str, typer.Argument(help="Name of the app and its folder: lower-case letters, digits and dashes.")],
    framework: Annotated[str, typer.Option(help=f"One of {', '.join(FRAMEWORKS)}.")] = "pytorch",
    publisher: Annotated[str, typer.Option(help="Your name on Flower's hub.")] = "me",
    quiet: Annotated[bool, QUIET] = False,
) -> None:
    """Create a Flower app that uses the plugin, ready for `flwr run`."""
    speak(quiet=quiet)
    package = name.replace("-", "_")
    valid = re.fullmatch(r"[a-z][a-z0-9]*(-[a-z0-9]+)*", name) is not None and not keyword.iskeyword(package)
    require(valid, "name", name, "small letters, digits and single dashes, a letter first, and no word of Python's")
    require(importlib.util.find_spec(package) is None, "name", name, "one that no installed package has")
    require_one_of(FRAMEWORKS, "framework", framework)
    require(re.fullmatch(r"[\w.-]+", publisher) is not None, "publisher", publisher, "a name without spaces")
    folder = Path(name)
    try:
        folder.mkdir()
        _write(folder, package, framework, publisher)
    except OSError as error:
        raise ConfigurationError(f"name must be that of a new, writable folder, got {name!r}: {error.strerror}") from error
    if requirement() is None:
        say(f'warning: the source of this installation is unknown; fill in "flwr-robustcomp @ URL" in {name}/pyproject.toml')
    say(f"{name}/ is a Flower app. Run it, or change {name}/{package}/task.py first:", "", f"  {flower_run(name, _NODES)}")


def _write(folder: Path, package: str, framework: str, publisher: str) -> None:
    """Copy the example app into the folder under a new package name, and add the metadata and files that Flower Hub needs."""
    template = shipped(FRAMEWORKS[framework])
    (source,) = (path.parent for path in template.glob("*/__init__.py"))
    (folder / package).mkdir()
    for file in source.glob("*.py"):
        (folder / package / file.name).write_text(_renamed(file, source.name, package), encoding="utf-8")
    project = _renamed(template / "pyproject.toml", source.name, package)
    for line, replacement in {
        r'name = ".*"': f'name = "{folder.name}"\nreadme = "README.md"',
        r'license = ".*"': 'license = { file = "LICENSE" }',
        r'publisher = ".*"': f'publisher = "{publisher}"\nfab-format-version = 1\nflwr-version-target = "{_release()}"',
    }.items():
        project = re.sub(f"^{line}$", replacement, project, count=1, flags=re.MULTILINE)
    if dependency := requirement():
        project = re.sub(r'# "flwr-robustcomp @.*', lambda _: f"{json.dumps(dependency, ensure_ascii=False)},", project)
    project = project.replace("[tool.hatch.", "[tool.hatch.metadata]\nallow-direct-references = true\n\n[tool.hatch.", 1)
    (folder / "pyproject.toml").write_text(project, encoding="utf-8")
    (folder / "README.md").write_text(
        _README.format(name=folder.name, package=package, run=flower_run(".", _NODES)), encoding="utf-8"
    )
    (folder / "LICENSE").write_bytes(shipped("LICENSE").read_bytes())


def _renamed(file: Path, old: str, new: str) -> str:
    """Return a file's text with the package name ``old`` replaced by ``new`` in dotted module paths."""
    return re.sub(rf"\b{old}(?=\.\w)", new, file.read_text(encoding="utf-8"))


def _release() -> str:
    """Return the installed Flower's version number, without a nightly or other suffix."""
    match = re.match(r"\d+(\.\d+)*", flower_version())
    return match[0] if match else "1.32.0"
