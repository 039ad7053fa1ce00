"""Lossless codes for the contents of a payload: packed bits, floats, sparse indices and quantisation levels."""
