"""The results and the problem of a comparison, pickled by a release's own code."""

import os
import pickle
import subprocess
import sys

import pytest

from tests.releases import objects
from tests.releases.conftest import V7, unpack

PROGRAM = """
import pickle
from pathlib import Path
from flwr_robustcomp.records.curves import read_cells
from flwr_robustcomp.simulations.comparison.compare import compare
from flwr_robustcomp.simulations.report.study import read_study
from flwr_robustcomp.simulations.scenario.setup import make_problem
from flwr_robustcomp.simulations.scenario.suite import Suite
base = {"nodes": 3, "rounds": 1, "problem": {"name": "classification", "model": "logistic"}}
suite = Suite.parse({"title": "T", "base": base, "strategies": ["fed-avg"], "byzantine": [0]})
out = Path("out")
kept = [compare({"t": suite}, out, jobs=1), read_study(out), read_cells(out), make_problem(suite.cells()[0].scenario)]
Path("kept.pickle").write_bytes(pickle.dumps(kept))
"""


@pytest.mark.processes
def test_they_have_the_attributes_of_new_ones(tmp_path, monkeypatch):
    unpack(V7, "package", old := tmp_path / "old")
    environment = os.environ | dict.fromkeys(("PYTHONPATH", "HOME", "FLWR_HOME"), str(old)) | {"ROBUSTCOMP_KERNELS": "numpy"}
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=old, env=environment, check=True)
    kept = pickle.loads((old / "kept.pickle").read_bytes())
    monkeypatch.chdir(tmp_path)
    exec(PROGRAM, new := {})
    wanted = {type(part): objects.state_of(part) for part in objects.parts(new["kept"])}
    assert not {
        (type(part).__name__, name)
        for part in objects.parts(kept)
        for name in wanted.get(type(part), ())
        if not hasattr(part, name)
    }
    assert repr(kept)
    problem = kept[-1]
    assert problem.evaluate(problem.initial()) == pytest.approx(new["kept"][-1].evaluate(problem.initial()), rel=1e-5)
