"""Add a release to the compatibility tests: ``python tests/releases/add_release.py COMMIT``.

Checks the commit out into a temporary folder, where its own code writes ``COMMIT/documented.txt`` and the archives
``stored``, ``objects``, ``entries``, ``folded``, ``aggregators`` and ``package``. A file that is there already stays as it is.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path

HERE = Path(__file__).resolve().parent


def add(release):
    with tempfile.TemporaryDirectory() as folder:
        archive, checkout = Path(folder, "release.zip"), Path(folder, "checkout").resolve()
        subprocess.run(["git", "archive", "--output", archive, release], cwd=HERE.parents[1], check=True)
        with zipfile.ZipFile(archive) as files:
            files.extractall(checkout)
        path = os.pathsep.join([str(checkout), str(HERE.parents[1])])
        environment = {**os.environ, "PYTHONPATH": path, "FLWR_TELEMETRY_ENABLED": "0", "FLWR_LOG_LEVEL": "ERROR"}
        subprocess.run([sys.executable, "-B", __file__, release, checkout], env=environment, check=True)
    releases = (HERE / "releases.txt").read_text().split()
    (HERE / "releases.txt").write_text("".join(f"{name}\n" for name in dict.fromkeys([*releases, release])))


def record(release, checkout):
    import aggregators
    import entries
    import folded
    import objects
    import stored
    import surface

    import flwr_robustcomp

    assert Path(flwr_robustcomp.__file__).is_relative_to(checkout), "another copy of the package was imported"
    (target := HERE / release).mkdir(exist_ok=True)
    if not (target / "documented.txt").exists():
        (target / "documented.txt").write_text(surface.snapshot(checkout), "utf-8")
    pack(target / "package.tar.xz", lambda: shutil.copytree(checkout / "flwr_robustcomp", "flwr_robustcomp"))
    pack(target / "stored.tar.xz", lambda: stored.write(checkout))
    pack(target / "objects.tar.xz", objects.write, stored.write_lone_files)
    if hasattr(flwr_robustcomp, "configured_strategy"):
        pack(target / "entries.tar.xz", entries.write)
    if "bits" in flwr_robustcomp.Settings.model_fields:
        pack(target / "folded.tar.xz", folded.write)
    if hasattr(flwr_robustcomp, "Aggregator"):
        pack(target / "aggregators.tar.xz", aggregators.write)


def pack(path, *writers):
    """Archive what these functions write into the working directory."""
    if path.exists():
        return
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        for write in writers:
            write()
        with tarfile.open(path, "w:xz") as archive:
            archive.add(".", filter=lambda member: member.replace(mtime=0, uid=0, gid=0, uname="", gname="", deep=False))


if __name__ == "__main__":
    match sys.argv[1:]:
        case [release]:
            add(release)
        case [release, checkout]:
            record(release, Path(checkout))
        case _:
            sys.exit(__doc__)
