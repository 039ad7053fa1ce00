"""A template imports the libraries that loading the ClientApp is sure to import, and nothing else."""

from __future__ import annotations

import io

import pytest

from flwr_robustcomp.clients.supernode.app_imports import AppSource, Import
from tests.clients.supernode.bundles import fab


def imports_of(files, client="app:client"):
    return AppSource(io.BytesIO(fab(files, client))).library_imports()


def test_imports_are_followed_through_the_clients_own_modules_only():
    files = {
        "pkg/__init__.py": "import numpy as np",
        "pkg/client.py": "import os, requests\nfrom . import task\nfrom pkg.deep.model import Net",
        "pkg/task.py": "from sklearn.metrics import log_loss\nimport pkg.client",
        "pkg/deep/model.py": "from ..task import log_loss\nimport scipy.stats",
        "pkg/server.py": "import torch",
    }
    expected = [Import("numpy"), Import("sklearn.metrics", ("log_loss",)), Import("scipy.stats")]
    assert imports_of(files, "pkg.client:app") == expected


def test_conditional_imports_are_left_to_the_app():
    source = "if False:\n  import torch\ndef train():\n  import torch\ntry:\n  import torch\nexcept ImportError:\n  pass"
    assert imports_of({"app.py": source}) == []


@pytest.mark.parametrize(
    "setting", ["os.environ['OMP_NUM_THREADS'] = '1'", "from dotenv import load_dotenv", "def setup():\n  os.putenv('A', 'b')"]
)
def test_a_library_after_a_change_of_the_environment_is_left_to_the_app(setting):
    files = {"app.py": "import numpy\nimport setup\nimport torch", "setup.py": f"import os\n{setting}"}
    assert imports_of(files) == [Import("numpy")]


@pytest.mark.parametrize(
    "statement",
    ["try:\n  from . import task\nexcept ImportError:\n  import task", "if True:\n  import task", "def f():\n  import task"],
)
def test_a_change_behind_a_conditional_import_counts(statement):
    files = {"app.py": f"import numpy\n{statement}\nimport torch", "task.py": "import scipy\nos.environ.update(A='b')"}
    assert imports_of(files) == [Import("numpy")]


def test_neither_a_lookup_nor_an_earlier_conditional_import_hides_a_library():
    files = {"app.py": "if os.environ.get('A') or os.environ['B']:\n  import task\nimport task", "task.py": "import torch"}
    assert imports_of(files) == [Import("torch")]
