"""`robustcomp watch`: monitor a running or finished run in a browser or a terminal.

`watched` tails a folder of records, and `answers` keeps statistics per node and summarises them for an operator.
`server` and `terminal` display the result. Builds on `records` and `charts`; it starts no run.
"""
