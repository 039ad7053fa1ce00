"""Compile the kernels into one shared library: when the package is installed, or by ``python -m flwr_robustcomp.kernels``.

It needs gcc or clang, but no Python headers: the library is loaded with `ctypes`, so one build serves every Python version.
Without a compiler, the slower NumPy fallbacks give the same results.
"""

from __future__ import annotations

import hashlib
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

_SOURCES = Path(__file__).parent
_ONCE = "library.c"

LIBRARY = "kernels.clib"
"""The shared library's file name on every platform. It avoids .so and .pyd, which Python would treat as a module."""

_AVX2 = ["-mavx2", "-mbmi2", "-mpopcnt"]
_AVX512 = ["-mavx512f", "-mavx512bw", "-mavx512vl", "-mavx512dq", "-mavx512vpopcntdq"]
_X86 = {"avx2": _AVX2, "avx512": [*_AVX2, *_AVX512]}

# On Windows, gcc can put wide registers on the stack at places where they crash (GCC bug 54412).
_WIDE = platform.machine() in ("x86_64", "AMD64") and sys.platform != "win32"

TARGETS: dict[str, list[str]] = {"portable": [], **(_X86 if _WIDE else {})}
"""The compiler flags of each instruction-set target, widest last. The target to use is selected on import."""

_FLAGS = ["-std=c11", "-O3", "-ffp-contract=off", "-fno-math-errno", "-fvisibility=hidden", "-Wall", "-Wextra", "-Wno-psabi"]


class BuildError(RuntimeError):
    """No C compiler was found, or compilation failed; the message includes the compiler's output."""


def digest() -> str:
    """Return a hash of the C sources, used to detect a stale library; empty if the sources are not installed."""
    files = sorted([*_SOURCES.glob("*.c"), *_SOURCES.glob("*.h")])
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:16] if files else ""


def is_current(library: Path) -> bool:
    """Whether a library was built from these sources, and since the flags in this file last changed."""
    if not library.exists() or library.stat().st_mtime < Path(__file__).stat().st_mtime:
        return False
    return digest().encode() in library.read_bytes()


def compiler() -> str | None:
    """Return the C compiler of this machine, or None."""
    named = (os.environ.get("CC"), "cc", "gcc", "clang")
    return next((path for name in named if name and (path := shutil.which(name))), None)


def build(folder: Path = _SOURCES) -> Path:
    """Compile the library into a folder and return its path; raises `BuildError`."""
    if (command := compiler()) is None:
        raise BuildError("no C compiler was found: install gcc or clang, or set CC")
    flags = [*_FLAGS, *([] if sys.platform == "win32" else ["-fPIC"])]
    with tempfile.TemporaryDirectory() as scratch:
        units = {str(Path(scratch, "library.o")): [f'-DRC_DIGEST="{digest()}"', str(_SOURCES / _ONCE)]}
        for target, target_flags in TARGETS.items():
            for source in sorted(_SOURCES.glob("*.c")):
                if source.name != _ONCE:
                    unit = str(Path(scratch, f"{source.stem}-{target}.o"))
                    units[unit] = [*target_flags, f"-DRC_TARGET={target}", str(source)]
        with ThreadPoolExecutor(min(8, os.cpu_count() or 1)) as pool:
            list(pool.map(_run, ([command, *flags, "-c", *arguments, "-o", unit] for unit, arguments in units.items())))
        folder.mkdir(parents=True, exist_ok=True)
        # Replace the library atomically; a process that has the old one open keeps it.
        temporary = folder / f"{LIBRARY}.{os.getpid()}"
        _run([command, "-shared", *units, "-o", str(temporary)])
        return temporary.replace(folder / LIBRARY)


def _run(command: list[str]) -> None:
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    except OSError as error:
        raise BuildError(f"{command[0]}: {error}") from error
    if done.returncode:
        raise BuildError(f"{' '.join(command)}:\n{done.stderr}")
