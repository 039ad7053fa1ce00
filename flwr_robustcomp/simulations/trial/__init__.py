"""`robustcomp trial`: run a user's app with and without the plugin, and propose a source diff that adds it.

`plan` chooses the recipes and orders their runs, `diff` writes the diff, and `report.trial` judges the results.
"""
