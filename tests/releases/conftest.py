import json
import tarfile
from pathlib import Path
from types import SimpleNamespace

import pytest

HERE = Path(__file__).parent


def unpack(name, kind, folder):
    with tarfile.open(HERE / name / f"{kind}.tar.xz") as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            (path := folder / member.name).parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(member).read())


@pytest.fixture(params=(HERE / "releases.txt").read_text().split())
def kept(request, tmp_path):
    """Unpack a release's pickles and lone files into ``tmp_path``; return its name and what `objects.write` noted."""
    unpack(request.param, "objects", tmp_path)
    return SimpleNamespace(name=request.param, **json.loads((tmp_path / "noted.json").read_text()))


@pytest.fixture(params=(HERE / "releases.txt").read_text().split())
def release(request, tmp_path):
    """Unpack what a release stored into ``tmp_path``; return its name and the results that it had."""
    unpack(request.param, "stored", tmp_path)
    return SimpleNamespace(name=request.param, **json.loads((tmp_path / "expected.json").read_text()))
