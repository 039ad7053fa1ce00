"""Run the kernels' tests against an aarch64 build under qemu-user: ``python -m scripts.arm_kernels [PYTEST ARGUMENTS]``.

Python stays on this machine, and each kernel call goes to the emulator. So the tests compare ARM's results with those of NumPy
here, and with the stored wire bytes. Needs Debian's gcc-aarch64-linux-gnu, libc6-dev-arm64-cross and qemu-user.
"""

from __future__ import annotations

import ctypes
import functools
import os
import struct
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from pathlib import Path
from typing import IO, Any
from unittest import mock

import numpy as np
import pytest

from flwr_robustcomp.kernels import build, library

_COMPILER = "aarch64-linux-gnu-gcc"
_PAGE = 4096
_TESTS = """
    bits eden exact_decode golden levels masked_drive own_sums positions rotated_signs rotation rounding selection
    sign_dots sign_pairs sign_ranks sign_sums sparse_sums
"""


class _EmulatedLibrary:
    """Stands in for the loaded library, and counts the calls of each kernel."""

    def __init__(self, requests: IO[bytes], replies: IO[bytes]) -> None:
        self._requests, self._replies, self._lock = requests, replies, threading.Lock()
        self.calls: Counter[str] = Counter()

    def __getattr__(self, name: str) -> library.Kernel:
        return functools.partial(self._call, name)

    def _call(self, name: str, *arguments: Any) -> int:
        words = [int(x) if isinstance(x, int | np.integer) else ctypes.cast(x, ctypes.c_void_p).value or 0 for x in arguments]
        with self._lock:
            self.calls[name.removesuffix("_portable")] += 1
            self._send(struct.pack("<64s12Q", name.encode(), *words, *[0] * (12 - len(words))))
            pages = {}
            while address := self._receive_word():
                pages[address] = ctypes.string_at(address, _PAGE)
                self._send(pages[address])
            result = ctypes.c_int(self._receive_word()).value
            for address, before in pages.items():
                # Only the bytes that the kernel changed: the page also holds live Python objects.
                after = np.frombuffer(self._replies.read(_PAGE), np.uint8)
                changed = np.flatnonzero(after != np.frombuffer(before, np.uint8))
                np.frombuffer((ctypes.c_char * _PAGE).from_address(address), np.uint8)[changed] = after[changed]
            return result

    def _send(self, data: bytes) -> None:
        self._requests.write(data)
        self._requests.flush()

    def _receive_word(self) -> int:
        return struct.unpack("<Q", self._replies.read(8))[0]


def main() -> int:
    """Cross-compile the kernels, run the tests, and name the kernels that no test called."""
    tests = [str(next(Path("tests").rglob(f"test_{name}.py"))) for name in _TESTS.split()]
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([_COMPILER, "-rdynamic", Path(__file__).with_suffix(".c"), "-o", f"{folder}/runner"], check=True)
        with mock.patch.dict(os.environ, CC=_COMPILER), mock.patch.object(build, "TARGETS", {"portable": []}):
            command = ["qemu-aarch64", "-L", "/usr/aarch64-linux-gnu", f"{folder}/runner", build.build(Path(folder))]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as qemu:
            emulated = _EmulatedLibrary(qemu.stdin, qemu.stdout)
            with mock.patch.object(library, "_LIBRARY", emulated), library.using("portable"):
                status = pytest.main(sys.argv[1:] or tests)
    uncalled = sorted(library._ARGUMENTS.keys() - emulated.calls.keys())
    print(f"{emulated.calls.total():,} calls on aarch64; kernels not called: {', '.join(uncalled) or 'none'}")
    return status


if __name__ == "__main__":
    sys.exit(main())
