import json
import tarfile
from pathlib import Path
from types import SimpleNamespace

import pytest

HERE = Path(__file__).parent


@pytest.fixture(params=(HERE / "releases.txt").read_text().split())
def release(request, tmp_path):
    """Unpack what a release stored into ``tmp_path``; return its name and the results that it had."""
    with tarfile.open(HERE / request.param / "stored.tar.xz") as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            (path := tmp_path / member.name).parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(member).read())
    return SimpleNamespace(name=request.param, **json.loads((tmp_path / "expected.json").read_text()))
