"""A pip requirement that points to this package by URL, for an app's dependencies.

The package is on no index. Its bare name would make Flower or pip fail, or install a stranger's package.
"""

from __future__ import annotations

import importlib.metadata
import json
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import url2pathname

__all__ = ["requirement"]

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
