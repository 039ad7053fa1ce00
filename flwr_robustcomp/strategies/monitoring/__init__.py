"""A run's history, and the findings and alarms that it gives. Nothing here changes a weight."""
