"""Validation: each reply is accepted, or rejected with a reason."""
