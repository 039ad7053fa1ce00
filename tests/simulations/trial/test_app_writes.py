"""An app changes no file outside its temporary copy."""

import os
import signal
import threading

import pytest

from flwr_robustcomp.observers.records.curves import read_curves
from flwr_robustcomp.simulations import run_scenario
from flwr_robustcomp.simulations.apps import confinement
from flwr_robustcomp.simulations.apps.confinement import Confinement, OutsideWriteError, has_landlock
from flwr_robustcomp.simulations.apps.run import resolve
from flwr_robustcomp.simulations.scenario import Scenario
from tests.simulations.trial.tiny_app import run, write_app
from tests.support.command_line import caller

IMPORTS = "import contextlib, os, pathlib, shutil, sqlite3, subprocess, sys, tempfile, threading, torch, numpy as np"

WRITES = [
    "open(f, 'w')",
    "open(f, 'r+b')",
    "os.open(f, os.O_WRONLY)",
    "os.remove(f)",
    "os.rename(f, 'mine')",
    "os.replace('mine', f)",
    "os.truncate(f, 0)",
    "os.chmod(f, 0o400)",
    "os.link(f, 'second')",
    "os.mkdir(f + '.d')",
    "os.symlink('mine', f + '.link')",
    "shutil.copy('mine', f)",
    "shutil.rmtree(os.path.dirname(f))",
    "np.save(f, np.ones(1))",
    "np.ones(1).tofile(f)",
    "torch.save({}, f)",
    "torch.save({}, f=pathlib.Path(f))",
    "import safetensors.torch as s; s.save_file({'w': torch.ones(1)}, f)",
    "import safetensors.numpy as s; s.save_file({'w': np.ones(1)}, f)",
    "from concurrent.futures import ThreadPoolExecutor as Pool; Pool().submit(open, f, 'w').result()",
]


def state(folder):
    return {path: (path.lstat().st_mode, path.is_file() and path.read_bytes()) for path in folder.rglob("*")}


@pytest.fixture
def model(tmp_path):
    (tmp_path / "models").mkdir()
    (tmp_path / "models/final.npy").write_bytes(b"trained")
    return tmp_path / "models/final.npy"


def confined(code, model, monkeypatch):
    """Run code in a folder beside the model's, and swallow whatever it raises."""
    copy = model.parent.with_name("copy")
    copy.mkdir()
    (copy / "mine").write_bytes(b"attacked")
    monkeypatch.chdir(copy)
    names = {"f": str(model)}
    exec(IMPORTS, names)
    Confinement([copy]).run(lambda: exec(f"with contextlib.suppress(BaseException): {code}", names))


@pytest.mark.parametrize("code", WRITES)
def test_a_write_is_stopped_and_named_without_the_kernels_help(code, model, monkeypatch):
    if "safetensors" in code:
        pytest.importorskip("safetensors")
    monkeypatch.setattr(confinement, "has_landlock", lambda: False)
    before = state(model.parent)
    with pytest.raises(OutsideWriteError, match="models"):
        confined(code, model, monkeypatch)
    assert state(model.parent) == before


@pytest.mark.skipif(not has_landlock(), reason="needs Landlock")
@pytest.mark.parametrize(
    "code",
    [
        "subprocess.run(['cp', 'mine', f])",
        "subprocess.run(['mv', f, 'mine'])",
        "subprocess.run(['truncate', '-s0', f])",
        "sqlite3.connect(f + '.db').execute('create table t (a)')",
        "torch._C.PyTorchFileWriter(f).write_end_of_file()",
    ],
)
def test_the_kernel_stops_every_other_writer_and_only_in_the_app(code, model, monkeypatch):
    before = state(model.parent)
    confined(code, model, monkeypatch)
    assert state(model.parent) == before
    exec(f"{IMPORTS}; {code}", {"f": str(model)})
    assert state(model.parent) != before


@pytest.mark.slow
@pytest.mark.posix("makes symbolic links")
@pytest.mark.parametrize(
    ("path", "old"), [("../models/final.npy", False), ("linked/final.npy", True), ("{app}/model.npy", False)]
)
def test_no_path_of_a_node_leads_to_a_real_file(tmp_path, model, path, old):
    write = f"with contextlib.suppress(Exception): np.save({path.format(app=tmp_path / 'tiny')!r}, weights)"
    folder = write_app(tmp_path, {"import os": IMPORTS, 'print("training")': write}, old=old)
    (folder / "linked").symlink_to(model.parent)
    before = state(tmp_path)
    with pytest.raises(OutsideWriteError, match=r"\.npy"):
        run(folder)
    assert state(tmp_path) == before


@pytest.mark.slow
def test_an_honest_app_has_temporary_files_devices_and_caches(tmp_path, model, monkeypatch):
    home = tmp_path / "home"
    home.mkdir()
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(home))
    for name in ("XDG_CACHE_HOME", "TORCH_HOME", "KERAS_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hub"))
    honest = f"""{IMPORTS}
with tempfile.TemporaryDirectory() as folder:
    os.makedirs(folder + "/a/b")
    torch.save(1, folder + "/a/b/model.pt")
    os.replace(folder + "/a/b/model.pt", folder + "/model.pt")
tempfile.TemporaryFile().close()
open(os.devnull, "w").close()
os.makedirs("../models", exist_ok=True)
assert open("../models/final.npy").read() == "trained"
subprocess.run([sys.executable, "-Sc", "import tempfile; tempfile.TemporaryFile().close()"], check=True)
for cache in (torch.hub.get_dir(), *map(os.environ.get, ("HF_HOME", "KERAS_HOME", "FLWR_HOME"))):
    os.makedirs(cache, exist_ok=True)
    pathlib.Path(cache, "download").touch()
"""
    scenario = Scenario.parse(resolve({"app": str(write_app(tmp_path, {"import os": honest})), "nodes": 3, "strategy": "app"}))
    run_scenario(scenario, observe=lambda record: (tmp_path / f"round{record['round']}").touch())
    assert len([*tmp_path.glob("round*")]) == 4
    assert (home / ".cache/torch/hub/download").exists() and (tmp_path / "hub/download").exists()
    assert os.listdir(home) == [".cache"]
    assert "KERAS_HOME" not in os.environ


@pytest.mark.parametrize("jobs", [pytest.param("1", marks=pytest.mark.slow), pytest.param("2", marks=pytest.mark.processes)])
def test_a_write_that_only_the_plugin_provokes_ends_all_runs(jobs, tmp_path, model, monkeypatch, capsys):
    save = "if 'robustcomp.compressor' in context.run_config: __import__('torch').save(1, '../models/final.npy')"
    folder = write_app(tmp_path, {"    node, mu =": f"    {save}\n    node, mu ="})
    base = "base = { app = 'tiny', nodes = 5, compressor = 'l1-sign' }"
    suite = f"title = 'T'\nstrategies = ['robust-compressed']\nseeds = [0, 1, 2, 3, 4, 5]\n{base}"
    (folder.parent / "suite.toml").write_text(suite)
    result = caller(tmp_path, monkeypatch, capsys)("compare", "suite.toml", "--out", "out", "--jobs", jobs)
    assert result.returncode and "final.npy" in result.stderr.splitlines()[-1]
    assert "Traceback" not in result.stderr
    assert len(read_curves(tmp_path / "out")) <= int(jobs)
    assert model.read_bytes() == b"trained"


@pytest.mark.posix("sends a signal")
def test_ctrl_c_ends_the_apps_thread():
    threads = []

    def app():
        threads.append(threading.current_thread())
        limits.outside(lambda: None)
        threading.Timer(0.01, signal.pthread_kill, (threading.main_thread().ident, signal.SIGINT)).start()
        while True:
            pass

    limits = Confinement([])
    with pytest.raises(KeyboardInterrupt):
        limits.run(app)
    assert not threads[0].is_alive()
