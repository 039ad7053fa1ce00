"""Entry point for `python -m flwr_robustcomp.cli`, which works without installing the package."""

from __future__ import annotations

from flwr_robustcomp.cli import main

__all__ = ["main"]

if __name__ == "__main__":
    main()
