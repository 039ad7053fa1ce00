"""Paths, text and TOML as users write them."""

from __future__ import annotations

import codecs
import contextlib
import datetime
import os
import re
import tomllib
from pathlib import Path
from typing import Any

__all__ = ["MAX_NESTING", "decode_text", "parse_toml", "user_path"]

MAX_NESTING = 32
"""Levels of tables and lists in a configuration."""

_TOO_DEEP = f"tables and lists must be nested at most {MAX_NESTING} deep"
_DEEP_KEY = re.compile(rf"(\.[\w\"'-]+){{{MAX_NESTING}}}")


def user_path(path: str | os.PathLike[str]) -> Path:
    """Expand a leading ``~``. Unlike `Path.expanduser`, leave a name such as ``~draft.toml`` as it is."""
    return Path(os.path.expanduser(path))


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
    """Parse TOML that JSON can hold too; `ValueError` for bad syntax, a date, or nesting past `MAX_NESTING`."""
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
