"""A copy of the quickstart whose server logs the plugin's metrics, so that a test can read them."""

import shutil

from tests.support.quickstart import ROBUST

_LOG_ALL = """

def configured_strategy(*args, build=configured_strategy, **options):
    import os

    os.environ["FLWR_LOG_LEVEL"] = "DEBUG"  # Flower has read it already, and adds no lines of its own
    return build(*args, **options)
"""


def copy_quickstart(folder):
    shutil.copytree(ROBUST, folder)
    with (folder / "quickstart" / "server_app.py").open("a", encoding="utf-8") as server:
        server.write(_LOG_ALL)
    return folder
