"""Flower App Bundles of a few lines."""

from __future__ import annotations

import io
import zipfile


def fab(files: dict[str, str], client: str = "app:client") -> bytes:
    """Return a bundle of these files, whose ClientApp is ``client``."""
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as bundle:
        bundle.writestr("pyproject.toml", f'[tool.flwr.app.components]\nclientapp = "{client}"\n')
        for name, text in files.items():
            bundle.writestr(name, text)
    return content.getvalue()
