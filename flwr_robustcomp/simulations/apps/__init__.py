"""Run a user's Flower app, unchanged, in a simulation with this package's attacks, compressors and defences.

`folder` makes a temporary copy of the app, `nodes` meters its ClientApp, and `session` hooks into its server loop. `run`
inspects its first round, and records a whole run.
"""
