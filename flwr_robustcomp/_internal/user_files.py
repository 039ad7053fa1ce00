"""Read user-supplied files: path expansion, decompression, text decoding and TOML parsing."""

from __future__ import annotations

import codecs
import contextlib
import datetime
import importlib
import io
import os
import re
import tomllib
import zipfile
from pathlib import Path
from typing import IO, Any

from flwr_robustcomp._internal.files import open_regular
from flwr_robustcomp.errors import ConfigurationError

COMPRESSED = (".gz", ".bz2", ".xz", ".zip")

SIGNATURES = {"gzip": rb"\x1f\x8b", "bz2": rb"BZh\d1AY&SY", "lzma": rb"\xfd7zXZ"}
"""Magic bytes of each compression format, by module name. Modules load on demand: some Python builds lack bz2 and lzma."""

ZIP = b"PK\x03\x04"

_UNPACKED_BYTES, _UNPACKED_RATIO = 2**25, 100
"""Limit on a data file's decompressed size: the larger of a fixed byte count and a multiple of its compressed size."""

MAX_NESTING = 32
"""Maximum nesting depth of tables and lists in a configuration."""

_TOO_DEEP = f"tables and lists must be nested at most {MAX_NESTING} deep"
_DEEP_KEY = re.compile(rf"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){{{MAX_NESTING}}}""")


def user_path(path: str | os.PathLike[str]) -> Path:
    """Expand a leading ``~``. Unlike `Path.expanduser`, leave a name such as ``~draft.toml`` as it is."""
    return Path(os.path.expanduser(path))


def plain_name(path: Path) -> Path:
    """Return the path without its compression suffix, such as ``.gz``."""
    return path.with_suffix("") if path.suffix.lower() in COMPRESSED else path


def read_bytes(path: Path, most: int | None = None) -> bytes:
    """Read a file, and decompress it if its content is compressed. The suffix is ignored, as browsers unpack downloads.

    Raises
    ------
    ConfigurationError
        If it is unreadable, truncated or damaged, or unpacks to over ``most`` bytes, by default the limit for data files.
    """
    try:
        with open_regular(path) as file:
            data = file.read()
    except OSError as error:
        raise ConfigurationError(f"{path.absolute()} cannot be read: {error.strerror}") from error
    unpacked = io.BytesIO()
    try:
        if (stream := _unpacking(io.BytesIO(data))) is None:
            return data
        with stream:
            while chunk := stream.read(2**20):
                check_unpacked(path, len(data), unpacked.tell() + unpacked.write(chunk), most)
    except (ConfigurationError, ImportError, MemoryError):
        raise
    except Exception as error:  # each format has errors of its own
        raise ConfigurationError(f"{path} is truncated or damaged: {error}") from error
    return unpacked.getvalue()


def check_unpacked(path: Path, packed: int, unpacked: int, most: int | None = None) -> None:
    """Raise `ConfigurationError` if a file's decompressed size exceeds ``most`` bytes (None: a limit based on ``packed``)."""
    if unpacked > (most := most or max(_UNPACKED_BYTES, _UNPACKED_RATIO * packed)):
        raise ConfigurationError(f"{path} must unpack to at most {most:,} bytes, got more: store it without compression")


def decompressed(codec: str, file: IO[bytes]) -> IO[bytes]:
    """Return a stream that decompresses a file in one of the formats of `SIGNATURES`."""
    stream: IO[bytes] = importlib.import_module(codec).open(file)
    return stream


def _unpacking(file: IO[bytes]) -> IO[bytes] | None:
    """Return a stream that decompresses gzip, bz2, xz or single-file zip data; None for other data."""
    head = file.read(16)
    file.seek(0)
    for codec, signature in SIGNATURES.items():
        if re.match(signature, head):
            return decompressed(codec, file)
    if head.startswith(ZIP):
        archive = zipfile.ZipFile(file)
        names = [name for name in archive.namelist() if not name.endswith("/") and not name.startswith("__MACOSX/")]
        if len(names) == 1:
            return archive.open(names[0])
    return None


def decode_text(data: bytes) -> str:
    """Decode UTF-8, UTF-16, UTF-32 or Windows-1252, drop the byte order mark and unify line ends; `ValueError` otherwise."""
    if data.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        encodings = ["utf-32"]
    elif data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        encodings = ["utf-16"]
    elif 0 in data[:2]:  # an ASCII character in UTF-16 without a mark
        encodings = ["utf-16-le" if data[0] else "utf-16-be"]
    else:
        encodings = ["utf-8-sig", "cp1252"]
    for encoding in encodings:
        with contextlib.suppress(UnicodeDecodeError):
            if "\0" not in (text := data.decode(encoding)):
                return text.replace("\r\n", "\n").replace("\r", "\n")
    raise ValueError("it is not text in UTF-8, UTF-16, UTF-32 or Windows-1252")


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML into JSON-compatible values. Raise `ValueError` for bad syntax, a date, or nesting beyond `MAX_NESTING`."""
    if _DEEP_KEY.search(text):  # tomllib takes quadratic memory for a dotted key
        raise ValueError(_TOO_DEEP)
    try:
        data = tomllib.loads(text)
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    except tomllib.TOMLDecodeError as error:
        if re.search("Unescaped|hex value", str(error)):
            raise ValueError(f"{error}; put text with backslashes, such as a Windows path, in single quotes") from error
        raise
    _check_values("", data, depth=0)
    return data


def _check_values(key: str, value: object, depth: int) -> None:
    if depth > MAX_NESTING:
        raise ValueError(_TOO_DEEP)
    if isinstance(value, datetime.date | datetime.time):
        raise ValueError(f"{key} must be in quotes, got the date or time {value}")
    if isinstance(value, dict):
        for name, item in value.items():
            _check_values(name, item, depth + 1)
    elif isinstance(value, list):
        for item in value:
            _check_values(key, item, depth + 1)
