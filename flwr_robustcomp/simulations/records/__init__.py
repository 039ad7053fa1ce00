"""Records specific to simulations: each run's scenario, its time and memory, and the command and machine that ran it.

The round records are in `flwr_robustcomp.observers.records`.
"""
