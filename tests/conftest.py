"""What every test runs under: no telemetry, no network, a home of its own, one thread, seeded draws."""

from __future__ import annotations

import copy
import functools
import gc
import os
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path

gc.disable()  # until the tests are collected: imports leave little garbage, and looking for it takes seconds

signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores Ctrl-C, which some tests send

# Before flwr and Ray are imported, which read them.
os.environ.update(
    {
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
        "RAY_worker_niceness": "0",  # at its default of 15, the other tests starve its workers
        "OMP_NUM_THREADS": "1",
    }
)
_home = tempfile.TemporaryDirectory(prefix="flwr-home-")
os.environ["FLWR_HOME"] = _home.name

import numpy as np  # noqa: E402
import pytest  # noqa: E402
import torch  # noqa: E402
from hypothesis import HealthCheck, settings  # noqa: E402

from tests.machines import ulps  # noqa: E402

if ulps.SEED is not None:
    ulps.install(ulps.SEED)

from flwr_robustcomp._internal.local_ray import local_ray_environment  # noqa: E402

# Some tests start or join a Ray without the package. test_local_ray.py checks the package's own start without these variables.
os.environ.update(local_ray_environment(Path(_home.name)))

from flwr_robustcomp.randomness import seed_globals  # noqa: E402
from flwr_robustcomp.wire.flower import assume_identity  # noqa: E402
from flwr_robustcomp.wire.flower.callers import flowers_loop  # noqa: E402
from tests.support.command_line import Main, caller  # noqa: E402
from tests.support.effort import effort  # noqa: E402

pytest.register_assert_rewrite("tests.integration.honest_apps")
torch.set_num_threads(1)
for device in (torch.cuda, torch.xpu):
    if not device.is_available():
        device.manual_seed_all = lambda seed: None  # each call would format the stack, for a device that never starts
settings.register_profile(
    "tests",
    deadline=None,
    derandomize=True,
    max_examples=effort(20, 100),
    database=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("tests")


@pytest.fixture(autouse=True)
def _identity() -> None:
    """Messages may be made in every test, as inside Flower's runners."""
    assume_identity(1)


@pytest.fixture(autouse=True)
def seeded_noise(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let Flower's privacy noise follow NumPy's seed, as in plain Flower. The tests of its secrecy override this fixture."""
    monkeypatch.setattr("flwr_robustcomp.wire.flower.privacy.secret_gaussians", np.random.standard_normal)


@pytest.fixture(autouse=True, scope="module")
def _short_collections() -> None:
    """Keep what earlier tests imported out of the garbage collector's way: Flower's Bulyan and q-FedAvg call it per reply."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def digits_read_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the example apps copy scikit-learn's digits: they load them for every message, and parsing takes most of a run."""
    from sklearn import datasets

    read = functools.cache(datasets.load_digits)
    monkeypatch.setattr(datasets, "load_digits", lambda **options: copy.deepcopy(read(**options)))


@pytest.fixture
def small_groups(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """Let `Arraywise` encode a small model in several groups of arrays; return the most entries of a group."""
    from flwr_robustcomp.compressors.arraywise import blocks

    monkeypatch.setattr(blocks, "_GROUP", 10_000)
    blocks.blocks_of.cache_clear()
    yield blocks._GROUP
    blocks.blocks_of.cache_clear()


@pytest.fixture
def sleepless_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail the test if the loop of `Strategy.start` pauses. Skip it before Flower 1.43, which has no such loop."""
    if flowers_loop() is None:
        pytest.skip("needs Flower 1.43")
    monkeypatch.setattr("flwr.serverapp.strategy.strategy_utils.sleep", lambda _: pytest.fail("Flower's loop sleeps"))


@pytest.fixture
def main(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Main:
    """Return a function that calls the command line from the test's own folder."""
    return caller(tmp_path, monkeypatch, capsys)


def pytest_configure(config: pytest.Config) -> None:
    config.option.loadscopereorder = False  # xdist would begin with the groups that have the most tests


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
    """Skip what needs POSIX on Windows, group the tests for xdist, and put those that start processes among the slow ones.

    A file's tests go to one worker, so that its fixtures and caches are built once. The tests that start processes run one
    after the other on one worker. They are the longest group, so they begin first.
    """
    for item in items:
        if posix := item.get_closest_marker("posix"):
            (reason,) = posix.args
            item.add_marker(pytest.mark.skipif(os.name != "posix", reason=f"needs POSIX: {reason}"))
        if item.get_closest_marker("processes"):
            item.add_marker(pytest.mark.slow)
            item.add_marker(pytest.mark.xdist_group("processes"))
        else:
            item.add_marker(pytest.mark.xdist_group(str(item.path)))
    yield
    if config.getoption("loadgroup", False):
        items.sort(key=lambda item: not item.get_closest_marker("processes"))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Seed the global generators before each test and its fixtures, because Flower samples nodes with them."""
    seed_globals(0, "start of a test")


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop() -> None:
    gc.freeze()
    gc.enable()
    gc.set_threshold(10_000)  # at the default of 700, collections take a noticeable share of the time
