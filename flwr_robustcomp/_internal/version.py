"""The release, for the modules that may not import the package itself."""

from __future__ import annotations

__all__ = ["__version__"]

__version__ = "0.3.0"
