"""The search against a CNN of short rounds, without a stage or with another compressor (benchmarks/controls.md)."""

from __future__ import annotations

import re

from benchmarks.pretrained.apps import parse_options
from benchmarks.pretrained.training import COMPRESSORS, FIRST_SEED, prepare_process, recorded

STEPS = 5
"""So few that the search can do harm, and the run is not lenient."""

SERVERS = ("default", "without-reputation", "without-array-limit", "without-length-screen", *COMPRESSORS)


def main() -> None:
    """Measure the runs that --out lacks, and print each server's accuracy without the attackers and with them."""
    options = parse_options("controls", __doc__)
    prepare_process()
    for server in SERVERS:
        if re.search(options.only, f"cnn/{server}"):
            runs = [recorded(options, "cnn", server, attack, FIRST_SEED, STEPS) for attack in ("absent", "search")]
            print(f"{server:24}", *(f"{run['attack']} {run['accuracy']:.1f}" for run in runs), flush=True)


if __name__ == "__main__":
    main()
