"""Commands that the user can paste into this system's shell: cmd.exe on Windows, and a POSIX shell elsewhere."""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Mapping

_PLAIN = re.compile(r"[\w+=:./\\-]+")


def shell_command(*words: str | os.PathLike[str], variables: Mapping[str, str] | None = None) -> str:
    """Join a program and its arguments, and quote those that need it. The values of the ``variables`` must need no quotes."""
    settings = [f"{name}={value}" for name, value in (variables or {}).items()]
    if sys.platform == "win32":
        command = " ".join(_quote_for_cmd(os.fspath(word)) for word in words)
        return " && ".join([*(f'set "{setting}"' for setting in settings), command])
    return shlex.join([*settings, *(os.fspath(word) for word in words)])


def _quote_for_cmd(word: str) -> str:
    """Quote a word for cmd.exe and for the C runtime that splits the line. `subprocess.list2cmdline` does only the latter."""
    if _PLAIN.fullmatch(word):
        return word
    # The runtime halves the backslashes before a quote. It reads "" as one quote, which also keeps cmd.exe inside the quotes.
    escaped = re.sub(r'(\\+)(?=["%]|\Z)', r"\1\1", word).replace('"', '""')
    # cmd.exe expands %NAME% even in quotes. It leaves %"NAME"% alone, because no variable has that name.
    parts = [f'"{part}"' for part in escaped.split("%")]
    return "%".join(parts)
