"""Run records in JSON Lines, shared by deployments, simulations and reports.

A folder of records is untrusted, so reading it never imports or builds anything that it names.
"""
