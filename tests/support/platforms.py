"""What tests must do differently on Windows."""

from __future__ import annotations

import ctypes
import shlex
import sys


def split_command(line: str) -> list[str]:
    """Split a printed command as this system does."""
    if sys.platform != "win32":
        return shlex.split(line)
    split = ctypes.windll.shell32.CommandLineToArgvW
    split.restype = ctypes.POINTER(ctypes.c_wchar_p)
    count = ctypes.c_int()
    words = split(line, ctypes.byref(count))
    return words[: count.value]
