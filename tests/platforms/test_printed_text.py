"""Printed commands run in this system's shell, and redirected output is readable in Windows' code pages."""

import io
import json
import subprocess
import sys
from unittest import mock

import pytest

from flwr_robustcomp._internal.shell import shell_command
from flwr_robustcomp.checkpoints.kept import command_line


def test_the_shell_hands_each_word_to_the_program(tmp_path):
    (script := tmp_path / "print words.py").write_text("import json, sys; print(json.dumps(sys.argv[1:]))", encoding="utf-8")
    words = [
        r"C:\runs\a",
        "C:\\my runs\\",
        "R&D",
        "St. Mary's (2)",
        'name="a & b" c=1',
        r"a\"b",
        "5%",
        "%PATH%",
        "a^b",
        "x>=1",
        "",
    ]
    printed = subprocess.check_output(shell_command(sys.executable, script, *words), shell=True)
    assert json.loads(printed) == words


def test_a_rollback_has_the_quotes_of_cmd(tmp_path):
    with mock.patch.object(sys, "platform", "win32"):
        line = command_line(tmp_path / "my run", 4, [1001, "R&D"])
    assert line == f'robustcomp rollback "{tmp_path / "my run"}" --to 4 --without 1001 --without "R&D"'


@pytest.mark.parametrize("name", ["stdout", "stderr"])
@pytest.mark.parametrize(
    ("encoding", "expected"),
    [("cp1252", r"83 % ± 1† \u4e2d"), ("ascii", r"83 % +/- 1! \u4e2d"), ("utf-8", "83\u202f% ± 1† \u4e2d")],
)
def test_a_command_replaces_the_symbols_that_its_output_lacks(main, name, encoding, expected):
    stream = io.TextIOWrapper(io.BytesIO(), encoding, write_through=True)
    with mock.patch.object(sys, name, stream):
        main("report", "missing")
    stream.write("83\u202f% ± 1† \u4e2d")
    assert stream.buffer.getvalue().decode(encoding).endswith(expected)
