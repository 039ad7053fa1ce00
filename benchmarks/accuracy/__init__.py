"""Accuracy and error under compression, attack and privacy noise."""
