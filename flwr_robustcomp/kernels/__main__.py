"""``python -m flwr_robustcomp.kernels``: compile the C kernels in place, for an installation that lacks them."""

from __future__ import annotations

import sys

from flwr_robustcomp.kernels.build import BuildError, build


def main() -> None:
    """Compile the kernels; if that fails, print the reason and exit normally, because NumPy can replace them."""
    try:
        print(f"built {build()}")
    except BuildError as error:
        print(f"The kernels were not compiled, and numpy stands in for them: {error}", file=sys.stderr)


if __name__ == "__main__":
    main()
