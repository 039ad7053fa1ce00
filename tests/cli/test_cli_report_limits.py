"""Under a limit on the address space, a comparison still leaves its report and tables."""

import subprocess
import sys

import pytest

SUITE = 'title = "T"\nstrategies = ["norm-threshold"]\nbase = { nodes = 4, rounds = 1, problem = "least-squares" }\n'


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="other systems do not enforce the limit")
def test_compare_ends_with_a_report_under_ulimit(tmp_path):
    (tmp_path / "suite.toml").write_text(SUITE, "utf-8")
    command = f'ulimit -v {16 << 20} && exec "$0" -m flwr_robustcomp.cli compare suite.toml --out out --jobs 1'
    done = subprocess.run(["sh", "-c", command, sys.executable], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "ulimit -v" in done.stdout
    assert (tmp_path / "out" / "report.html").is_file()
    assert {file.suffix for file in (tmp_path / "out" / "tables-and-figures").glob("[!.]*")} == {".csv", ".tex"}
