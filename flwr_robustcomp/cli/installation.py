"""The examples, the pip requirement and the `flwr run` command that fit this installation.

A pip requirement that points to this package by URL, for an app's dependencies. The package is on no index. Its bare name would
make Flower or pip fail, or install a stranger's package.
"""

from __future__ import annotations

import importlib.metadata
import json
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import url2pathname

from flwr_robustcomp._internal.shell import shell_command


def shipped(path: str | Path) -> Path:
    """Locate a repository file that ships with the package: in the installed wheel (see hatch_build.py), or in the clone."""
    copies = Path(__file__).with_name("shipped")
    return (copies if copies.is_dir() else Path(__file__).parents[2]) / path


def or_example(path: Path) -> Path:
    """Resolve ``examples/NAME`` to the bundled example if there is no local ``examples`` folder; return other paths as is."""
    is_example = path.parent == Path("examples") and not path.parent.exists() and shipped(path).is_file()
    return shipped(path) if is_example else path


_CLONE = Path(__file__).resolve().parents[2]


def requirement(extra: str = "") -> str | None:
    """Return the pip requirement ``flwr-robustcomp[extra] @ URL`` for the clone, wheel or git commit that is running.

    Return None if that source is unknown, or has been deleted since the installation.
    """
    url = _CLONE.as_uri() if (_CLONE / "hatch_build.py").is_file() else _installed_from()
    name = f"flwr-robustcomp[{extra}]" if extra else "flwr-robustcomp"
    return f"{name} @ {url}" if url else None


def _installed_from() -> str | None:
    """Return the URL that this package was installed from (PEP 610); None if none was recorded, or its local path is gone."""
    try:
        origin = json.loads(importlib.metadata.distribution("flwr-robustcomp").read_text("direct_url.json") or "{}")
    except importlib.metadata.PackageNotFoundError:
        return None
    url: str = origin.get("url", "")
    if not url or (url.startswith("file:") and not Path(url2pathname(urlsplit(url).path)).exists()):
        return None
    if vcs := origin.get("vcs_info"):
        url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    return f"{url}#subdirectory={origin['subdirectory']}" if "subdirectory" in origin else url


_VARIABLES = {
    "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",  # or Flower downloads PyTorch again, with CUDA
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # or Flower's Ray accepts connections from the network
}


def flower_run(app: Path | str, nodes: int, *options: str) -> str:
    """Return the command that simulates an app with the installed packages, on loopback only."""
    federation = ("--federation-config", f"num-supernodes={nodes}")
    return shell_command("flwr", "run", app, "--stream", *federation, *options, variables=_VARIABLES)
