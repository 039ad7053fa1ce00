"""Simulation engines: Flower Grids that host the nodes.

`grid` hosts nodes in this process, and uses `batch` to compute many replies at once. `ray_grid` distributes them over Ray
actors, `ray_session` starts and stops Ray, and `ray_workers` checks a cluster's machines.
Both Grids give the same results as `flwr run`. Builds on `scenario`, `attacks` and `problems`.
"""
