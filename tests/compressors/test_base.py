"""What a compressor of a user's own is asked for when its class is defined."""

from __future__ import annotations
