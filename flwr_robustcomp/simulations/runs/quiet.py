"""Silence for Flower's log while runs are checked or made."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from flwr_robustcomp.wire.flower import LOG


@contextmanager
def quiet_flower(level: int = logging.ERROR) -> Iterator[None]:
    """Silence Flower's log below ``level`` within the context, so that it does not disturb a progress bar."""
    before = LOG.level
    LOG.setLevel(level)
    try:
        yield
    finally:
        LOG.setLevel(before)
