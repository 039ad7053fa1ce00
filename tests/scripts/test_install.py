"""The set-up shows a few lines of progress, and pip's own words if it fails."""

import pytest

from scripts import install


def test_hundreds_of_lines_become_three():
    fetching = [line for i in range(120) for line in (f"Collecting package-{i}\n", f"  Downloading package-{i}.whl\n")]
    names = ", ".join(f"package-{i}" for i in range(120))
    later = ["Building wheels for collected packages: ours\n", f"Installing collected packages: {names}\n"]
    lines = "".join(install.progress(fetching + later)).splitlines()
    assert len(lines) == 3 and lines[0].count(".") == 60 and "120" in lines[2]


@pytest.mark.slow
def test_a_failure_keeps_its_status_and_its_reason(tmp_path, capsys):
    log = tmp_path / "install.log"
    assert install.main(["--no-such-flag"], log) == 2
    shown = capsys.readouterr().err
    assert "--no-such-flag" in shown and str(log) in shown and "--no-such-flag" in log.read_text()
