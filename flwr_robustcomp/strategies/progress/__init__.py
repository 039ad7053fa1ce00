"""Tracking of the evaluation across rounds: the best model, early stopping, and the alarm on a metric that falls."""
