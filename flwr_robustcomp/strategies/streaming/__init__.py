"""Streaming of replies as they arrive, with deadlines and the handling of stragglers."""
