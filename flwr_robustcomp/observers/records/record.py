"""Writing and validated reading of round records, stored as one JSON object per line."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, Self

from flwr_robustcomp._internal.files import open_own
from flwr_robustcomp.errors import ConfigurationError, printable

RoundRecord = dict[str, Any]
"""The record of one round, as a JSON object. It holds ``round``, the problem's metrics and, from round 1:

- ``kept`` (the number of updates used), ``trimmed`` (the nodes that filters dropped), ``rejected`` (those with invalid
  replies), ``threshold`` (the largest kept norm), ``skipped`` (why the model was left as it was), and ``delta`` (the
  compression's measured contraction factor). Below one bit, ``delta`` is usually negative, because an unbiased update
  decodes to a longer vector.
- ``bytes`` of the replies, ``bytes_sent`` to the nodes, and ``bytes_dense``, the downlink's size with the dense model.
  Where nodes evaluate, ``bytes_sent`` includes that download, whose dense size is ``bytes_dense_ahead``.
  ``forms`` counts the nodes per downlink encoding, and ``resent`` lists those sent the model again.
- If computed: ``norms`` (minimum, median and maximum for ``honest`` and ``byzantine`` nodes), ``spread`` (heterogeneity, from
  inner products), and ``excess`` (each trimmed norm divided by the threshold).
- If they apply: the warnings ``minority_warning``, ``roster_warning`` and ``alarm``, ``abstained_nodes`` (those without
  examples), the configured ``node_names``, the reported ``node_examples`` (in simulations only if unequal), the ``staleness``
  of reused updates, ``node_weights`` (the shares of the step; in simulations only with a root), and ``virtual_seconds``
  (simulated time).
- ``unattacked`` if a simulation has attackers, but none of the round's updates came from their attack.
- ``node_findings``: each `Finding` that arose or cleared in the round, by node; -1 is the root.
- ``best_so_far`` if the server keeps the round's model as the best, and ``rolled_back`` in the first round after a rollback.
- If an app's nodes evaluate: ``sites``, ``site_examples`` and ``site.NAME``, lists with an entry for each of these nodes.

A simulation's record depends only on its scenario; machine-dependent data go to other files (`provenance`). A
deployment's record adds ``kept_nodes``, ``late`` (nodes with no reply in time and no earlier update to reuse), ``arrived``
(each node's reply time) and ``seconds`` (each phase's duration). Its ``norms`` are grouped into ``kept`` and ``trimmed``.
By node, it has ``node_bytes`` (up and down), ``dropped_by`` (the stage), ``node_privacy`` (epsilon and delta),
``node_neighbours`` (for which these hold), and under ``former_ids`` the new id of a site. An app's `Recorder` writes that form
in a simulation too, where ``node_names`` has the partitions of the unnamed nodes.
"""

LONGEST = 2**24
"""The longest accepted line of a record file, in bytes. Even a round that rejects 100,000 nodes needs only a fifth of this."""

_DEEPEST = 32
"""The deepest nesting accepted in a JSON record, so that later code can recurse safely. Genuine records need five levels."""

_MOST_DIGITS = 300
"""The most digits accepted in a record's integers, so that converting one to a float or a string cannot fail."""


class RecordError(RuntimeError):
    """A record file cannot be written, for example because the disk is full. Earlier lines stay intact."""


@dataclass(frozen=True)
class SkippedLine:
    """An invalid line that a reader skipped, with a printable reason (``why``).

    ``line`` counts from 1, and is None if the file is read as a whole.
    """

    file: str
    line: int | None
    why: str

    def __str__(self) -> str:
        """Return the file, line and reason."""
        return f"{self.file}{'' if self.line is None else f' line {self.line}'}: {self.why}"


class Recorder:
    """Appends records to a ``.jsonl`` file without buffering, so that a crashed run keeps its finished rounds.

    Missing folders are created. Raises `ConfigurationError` if the file cannot be opened.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._file = open_own(path, append=True)  # unbuffered, so that closing cannot retry a failed write
        except OSError as error:
            raise _unwritable(path, error) from error
        try:
            if not _ends_whole(path):
                self._file.write(b"\n")  # a killed run left half a line, which must not swallow the next one
        except OSError as error:
            self._file.close()
            raise _unwritable(path, error) from error

    def __call__(self, record: RoundRecord) -> None:
        """Append one record. If that fails, remove the partial line and raise `RecordError`."""
        line = (json.dumps(_plain(record)) + "\n").encode()
        written = 0
        with writing(self._path):
            try:
                while written < len(line):
                    written += self._file.write(line[written:])
            except OSError:
                self._take_back(written)
                raise

    def _take_back(self, written: int) -> None:
        """Remove the ``written`` bytes of a failed write from the file.

        If this fails too, the partial line stays, and gets its newline when the file is next opened for recording.
        """
        try:
            self._file.truncate(os.fstat(self._file.fileno()).st_size - written)
        except OSError:
            return

    def __enter__(self) -> Self:
        """Return self."""
        return self

    def __exit__(self, *exc: object) -> None:
        """Close the file."""
        with writing(self._path):
            self._file.close()


@contextmanager
def writing(path: Path) -> Iterator[None]:
    """Convert an OSError raised while writing ``path`` into a one-line `RecordError`."""
    try:
        yield
    except OSError as error:
        raise RecordError(
            f"{str(path)!r} cannot be written: {error.strerror or error}; what it held before is whole"
        ) from error


def read_records(
    path: Path,
    check: Callable[[RoundRecord], object] = lambda record: None,
    skip: Callable[[SkippedLine], None] = lambda line: None,
) -> Iterator[RoundRecord]:
    """Yield the valid records of a ``.jsonl`` file, one line at a time. A missing file yields none.

    ``check`` raises ValueError to reject a parsed line (see `schema`). ``skip`` is called for each invalid line that is not
    blank. Raises `ConfigurationError` if the path is not a regular file, or cannot be read.
    """
    if not path.exists():
        return
    if not path.is_file():  # a device or a pipe need never end
        raise ConfigurationError(f"record must be a file, got {str(path)!r}")
    try:
        with path.open("rb") as file:
            for number, line in enumerate(_lines(file), 1):
                try:
                    if not line.strip():
                        continue
                    record = decoded(line)
                    check(record)
                except ValueError as error:
                    skip(SkippedLine(printable(path.name), number, printable(str(error))))
                    continue
                yield record
    except OSError as error:
        raise ConfigurationError(f"record must be readable, got {str(path)!r}: {error.strerror}") from error


def decoded(data: bytes) -> dict[str, Any]:
    """Parse untrusted bytes as one JSON object.

    Raises ValueError, with the reason, for invalid UTF-8 or JSON, another JSON type, or excessive length, nesting or numbers.
    """
    if len(data) > LONGEST:
        raise ValueError(f"is longer than {LONGEST:,} bytes")
    try:
        value = json.loads(data.decode("utf-8"), parse_constant=_not_json)
    except UnicodeDecodeError as error:
        raise ValueError(f"is not UTF-8 at byte {error.start + 1}") from error
    except RecursionError as error:
        raise ValueError("is nested too deeply") from error
    except json.JSONDecodeError as error:
        raise ValueError(f"is not JSON: {error.msg} at character {error.pos + 1}") from error
    except ValueError as error:
        # Python itself refuses integers of more than 4300 digits, with a message about its own settings.
        raise ValueError(str(error) if "JSON" in str(error) else "holds an integer of too many digits") from error
    if not isinstance(value, dict):
        raise ValueError("is no JSON object")
    _check_value(value, 0)
    return value


def _lines(file: BinaryIO) -> Iterator[bytes]:
    """Yield a file's lines. An overlong line is cut to `LONGEST` + 1 bytes, so that `decoded` rejects it."""
    while line := file.readline(LONGEST + 1):
        yield line
        while len(line) > LONGEST and not line.endswith(b"\n"):
            line = file.readline(LONGEST + 1)


def _check_value(value: Any, depth: int) -> None:
    if depth > _DEEPEST:
        raise ValueError("is nested too deeply")
    if isinstance(value, dict):
        for key, inner in value.items():
            _check_value(key, depth + 1)
            _check_value(inner, depth + 1)
    elif isinstance(value, list):
        for inner in value:
            _check_value(inner, depth + 1)
    elif isinstance(value, float) and not math.isfinite(value):
        raise ValueError("holds a number that is too large")
    elif isinstance(value, int) and value.bit_length() > _MOST_DIGITS * 3.32:
        raise ValueError("holds an integer of too many digits")
    elif isinstance(value, str) and not value.isascii():
        try:
            value.encode("utf-8")
        except UnicodeEncodeError as error:  # a lone surrogate, which UTF-8 cannot encode
            raise ValueError("holds a string that is no Unicode text") from error


def _not_json(constant: str) -> None:
    raise ValueError(f"is not JSON: {constant}")


def _unwritable(path: Path, error: OSError) -> ConfigurationError:
    return ConfigurationError(f"out must be a writable folder, got {str(path.parent)!r}: {error.strerror}")


def _ends_whole(path: Path) -> bool:
    """Whether a file is empty or ends with a newline."""
    with path.open("rb") as file:
        if file.seek(0, os.SEEK_END) == 0:
            return True
        file.seek(-1, os.SEEK_END)
        return file.read(1) == b"\n"


def _plain(value: Any) -> Any:
    """Return a value that strict JSON can hold: NaN and infinity become null."""
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, dict):
        return {key: _plain(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(inner) for inner in value]
    return value


def measured(records: Iterable[RoundRecord], metric: str) -> list[RoundRecord]:
    """Return the records of the rounds that have measured a metric. Its value is None where it was not finite."""
    return [record for record in records if metric in record and not isinstance(record[metric], list)]


def node_names(records: Iterable[RoundRecord]) -> dict[int, str]:
    """Return the nodes' names from a run's records, by node id or, in a simulation, by partition id."""
    return {int(node): name for record in records for node, name in record.get("node_names", {}).items()}


def format_metric(metric: str, value: float) -> str:
    """Format a metric for a table: "accuracy" in percent, any other in scientific notation, NaN or infinity as "diverged"."""
    if not math.isfinite(value):
        return "diverged"
    return f"{value:.1%}" if metric == "accuracy" else f"{value:.2e}"
