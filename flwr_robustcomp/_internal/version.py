"""The package version, in a separate module for code that must not import the top-level package."""

from __future__ import annotations

__version__ = "1.0.0"
