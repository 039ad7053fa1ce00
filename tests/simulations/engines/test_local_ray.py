"""A local Ray listens on loopback and contacts no other host, in a user's environment instead of the tests' own."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from flwr.app import RecordDict

from benchmarks.harness.stock_flower import LocalFlower
from flwr_robustcomp.simulations import RayGrid, WorkerError
from flwr_robustcomp.simulations.engines import ray_session as sessions
from tests.support import network_guard

ROOT = Path(__file__).parents[3]

_BEFORE = """
import json, os, pathlib, psutil, ray
from ray._private.accelerators import TPUAcceleratorManager

TPUAcceleratorManager.get_current_node_num_accelerators = staticmethod(lambda: 1)  # as with any /dev/accel*

def observe():
    home = ray.get(ray.remote(lambda: str(pathlib.Path.home())).remote())
    family = {psutil.Process().pid, *(child.pid for child in psutil.Process().children(recursive=True))}
    listening = [one for one in psutil.net_connections() if one.pid in family and one.status == psutil.CONN_LISTEN]
    return {"home": home, "hosts": sorted({one.laddr.ip.removeprefix("::ffff:") for one in listening})}
"""
_OURS = """
import grpc
from flwr_robustcomp.simulations.engines.ray_session import ray_session

def settings():
    return {name: value for name, value in os.environ.items() if name.startswith("RAY_") or name == "HOME"}

def _answers(address, environ):
    # Ask this Ray for its id, as another program on the machine could.
    from ray.core.generated import gcs_service_pb2, gcs_service_pb2_grpc
    token = [("authorization", f"Bearer {environ['RAY_AUTH_TOKEN']}")] if "RAY_AUTH_TOKEN" in environ else []
    with grpc.insecure_channel(address) as channel:
        try:
            stub = gcs_service_pb2_grpc.NodeInfoGcsServiceStub(channel)
            stub.GetClusterId(gcs_service_pb2.GetClusterIdRequest(), metadata=token, timeout=60)
        except grpc.RpcError as error:
            assert error.code() == grpc.StatusCode.UNAUTHENTICATED, error
            return False
    return True

before = settings()
with ray_session(num_cpus=1):
    seen = observe()
    programs = {os.path.basename(word) for child in psutil.Process().children() for word in child.cmdline()[:3]}
    assert "raylet" in programs and programs.isdisjoint({"monitor.py", "dashboard.py"}), programs
    address = ray.get_runtime_context().gcs_address
    assert _answers(address, os.environ) and not _answers(address, {})
assert ray._raylet.get_authentication_mode() == ray._raylet.AuthenticationMode.DISABLED
print(json.dumps(seen | {"unchanged": settings() == before and ray._private.ray_constants.ENABLE_RAY_CLUSTER}))
"""
_STOCK = """
from ray.cluster_utils import Cluster
from tests.simulations.kit import until

cluster = Cluster()
head = cluster.add_node(num_cpus=1, include_dashboard=False)
log = pathlib.Path(head.get_logs_dir_path(), "dashboard.log")
assert until(lambda: "Usage reporting" in log.read_text("utf-8"))  # the API server logs this after the look-up
ray.init(address=cluster.address)
print(json.dumps(observe()))
"""


@pytest.fixture
def user_environ(ray_dir, tmp_path):
    """An empty home, none of the tests' protection, and the guard in every Python process."""
    (tmp_path / "home").mkdir()
    (tmp_path / "refused").touch()
    shutil.copy(network_guard.__file__, tmp_path / "sitecustomize.py")
    # The guard would take a proxy on loopback for a local peer.
    kept = {name: value for name, value in os.environ.items() if not name.startswith("RAY_") and "proxy" not in name.lower()}
    return kept | {
        "HOME": str(tmp_path / "home"),
        "PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)]),
        "RAY_TMPDIR": os.environ["RAY_TMPDIR"],
        "REFUSED_HOSTS": str(tmp_path / "refused"),
    }


def observed(program, environ):
    done = subprocess.run([sys.executable, "-c", _BEFORE + program], env=environ, capture_output=True, text=True, timeout=300)
    assert Path(environ["REFUSED_HOSTS"]).read_text(encoding="utf-8") == ""
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, Ray's default is loopback and psutil may need root")
def test_our_ray_stays_on_this_machine_and_leaves_the_user_alone(user_environ):
    seen = observed(_OURS, user_environ)
    assert seen == {"hosts": ["127.0.0.1"], "home": user_environ["HOME"], "unchanged": True}
    assert not list(Path(user_environ["HOME"]).iterdir())


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="LocalFlower needs /proc")
def test_a_ray_that_other_code_starts_in_a_benchmark_stays_on_this_machine(user_environ):
    with LocalFlower(environ=user_environ) as flower:
        assert observed(_STOCK, flower.environ)["hosts"] == ["127.0.0.1"]
    assert not list(Path(user_environ["HOME"]).iterdir())


@pytest.fixture
def fake_ray(monkeypatch):
    ray = mock.MagicMock()
    ray.is_initialized.return_value = False
    monkeypatch.setitem(sys.modules, "ray", ray)
    return ray


@pytest.mark.parametrize(
    ("address", "variable", "is_new"),
    [(None, "", True), (None, "head:6379", True), ("local", "", True), ("auto", "local", True), ("auto", "", False)],
)
def test_every_address_that_starts_ray_confines_it(address, variable, is_new, fake_ray, monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", variable)
    with mock.patch.object(sessions, "start_local_ray") as start, sessions.ray_session(address):
        assert (start.called, fake_ray.init.called) == (is_new, not is_new)


@pytest.mark.processes
@pytest.mark.usefixtures("ray_dir")
def test_a_grid_that_outlives_ray_does_not_start_it_again():
    with sessions.ray_session(num_cpus=1) as ray:
        grid = RayGrid("tests.simulations.user_app:client_app", 1, num_workers=1)
        message = grid.create_message(RecordDict(), "query", next(iter(grid.get_node_ids())), "")
        pending = grid.push_messages([message])
    with mock.patch.object(ray, "init", side_effect=AssertionError) as init:
        for call in (lambda: grid.push_messages([message]), lambda: grid.pull_messages(pending), grid.node_states):
            with pytest.raises(WorkerError):
                call()
        grid.close()
    assert not init.called
