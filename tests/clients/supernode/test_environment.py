"""A fork notices the changes of variables that its template's libraries may have missed, and no others."""

import io
import os
from unittest import mock

import pytest

from flwr_robustcomp.clients.supernode.app_imports import AppSource, watch_environment
from tests.clients.supernode.bundles import fab


@pytest.mark.parametrize(
    ("file", "statement", "expected"),
    [
        ("apps/plugin", "os.environ['SITE'] = 'b'", ["SITE"]),
        ("apps/plugin", "os.environ.update(SITE='a', WARD='b')", ["WARD"]),
        ("apps/plugin", "os.environ.pop('SITE')", ["SITE"]),
        ("apps/plugin", "os.putenv('SITE', 'b')", ["SITE"]),
        ("apps/app", "os.environ['SITE'] = 'b'", []),
        ("apps/app", "getattr(os, 'env' + 'iron')['SITE'] = 'b'\nos.environ['WARD'] = 'b'", ["SITE"]),
        ("site-packages/helper", "os.environ.update(SITE='b', OMP_NUM_THREADS='77')", ["OMP_NUM_THREADS"]),
        ("site-packages/torch", "os.environ['TORCHINDUCTOR_CACHE_DIR'] = 'b'", []),
    ],
)
def test_unforeseen_changes_are_reported(file, statement, expected):
    foreseen = AppSource(io.BytesIO(fab({"app.py": statement}))).environment_changes()
    reported = []
    with mock.patch.dict(os.environ, SITE="a"), mock.patch.multiple(os, putenv=os.putenv, unsetenv=os.unsetenv):
        watch_environment(foreseen, reported.append)
        exec(compile(statement, f"/{file}.py", "exec"), {"os": os, "__name__": os.path.basename(file)})
    assert reported == expected
