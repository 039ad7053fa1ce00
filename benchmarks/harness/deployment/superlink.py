"""A Flower deployment on the loopback interface: SuperLink with TLS, authenticated SuperNodes, runs; nothing stays behind.

Everything that is started carries a random token in its environment and ends with the context manager, by process id.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from psutil import Process

from benchmarks.harness.deployment.credentials import make_certificates, make_node_key
from benchmarks.harness.deployment.relay import Relay, relay
from benchmarks.harness.deployment.warm import Forked, write_commands
from benchmarks.harness.machine import free_ports
from benchmarks.harness.processes import Family
from benchmarks.harness.run_config import ConfigValue, run_config_toml, toml_value
from flwr_robustcomp.clients.supernode.launcher import SOCKET

__all__ = ["SUPERNODES", "Deployment", "Node", "Run", "wait_for"]

SUPERNODES = {"flower": ("flower-supernode",), "robustcomp": ("robustcomp", "supernode")}
"""The commands that start a node."""

_POLL = "FLWR_SUPEREXEC_TASK_POLL_INTERVAL"
_TOKEN = "FLWR_DEPLOYMENT_TOKEN"
_IMPORTED_FROM = (Path(__file__).parents[3], *os.environ.get("PYTHONPATH", "").split(os.pathsep))
_ANSI = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")


def wait_for(condition: Callable[[], object], what: str, patience: float = 480.0) -> None:
    """Wait until a condition holds; give up after ``patience`` seconds."""
    deadline = time.monotonic() + patience
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {patience:g} s for {what}")
        time.sleep(0.1)


def _read(log: Path) -> str:
    return _ANSI.sub("", log.read_text(encoding="utf-8", errors="replace"))


class _Logged:
    """A process whose output goes to a file."""

    def __init__(self, process: subprocess.Popen[bytes] | Forked, log: Path) -> None:
        self.process = process
        self._log = log

    @property
    def log(self) -> str:
        """What it has written so far, without colours."""
        return _read(self._log)


class Node(_Logged):
    """A SuperNode, given the function that starts it."""

    def __init__(self, start: Callable[[], tuple[subprocess.Popen[bytes] | Forked, Path]]) -> None:
        super().__init__(*start())
        self._start, self._give_up = start, time.monotonic() + 60

    @property
    def connected(self) -> bool:
        """Whether the SuperLink has let it in. Flower ends a node whose port or first request fails: that one starts again."""
        ended = self.process.poll() is not None
        if "SuperNode ID:" in self.log:
            return True
        if ended:
            if time.monotonic() > self._give_up:
                raise RuntimeError(f"the SuperNode ended before it connected:\n{self.log[-3000:]}")
            print(f"a SuperNode starts again, after:\n{self.log[-1000:]}")
            self.process, _ = self._start()
        return False

    def stop(self) -> None:
        """Ask it to end, and wait: it says goodbye to the SuperLink."""
        os.kill(self.process.pid, signal.SIGTERM)
        self.process.wait(timeout=60)

    def sleep(self) -> None:
        """Let it stand still, as a machine that sleeps. Choose the moment with `Relay.before_answer`.

        Flower can give up its connection after a sleep within a TLS handshake, and wait forever after one within a message.
        """
        os.kill(self.process.pid, signal.SIGSTOP)

    def wake(self) -> None:
        """Let it go on."""
        os.kill(self.process.pid, signal.SIGCONT)

    def kill(self) -> None:
        """End it as a power cut would: it cannot say goodbye."""
        os.kill(self.process.pid, signal.SIGKILL)
        self.process.wait()


class Run(_Logged):
    """A ``flwr run --stream``."""

    def reached(self, pattern: str) -> bool:
        """Whether a line of the ServerApp's log matches; raises if the run is over without it."""
        over = self.process.poll() is not None
        found = re.search(pattern, self.log, re.MULTILINE) is not None
        if over and not found:
            raise RuntimeError(f"the run is over without {pattern!r}:\n{self.log[-3000:]}")
        return found

    def has_made(self, path: Path) -> bool:
        """Whether a file exists; raises if the run is over without it."""
        if self.process.poll() is not None and not path.exists():
            raise RuntimeError(f"the run is over without {path.name}:\n{self.log[-3000:]}")
        return path.exists()

    def finish(self, patience: float = 600.0) -> None:
        """Wait until it is over; raise with the end of its log if that takes too long."""
        try:
            self.process.wait(timeout=patience)
        except subprocess.TimeoutExpired as error:
            raise TimeoutError(f"the run did not end in {patience:g} s:\n{self.log[-3000:]}") from error


class Deployment:
    """A SuperLink with TLS and SuperNode authentication; use as a context manager.

    Parameters
    ----------
    folder : Path
        Holds Flower's home, credentials and logs.
    warm : bool
        Whether the nodes are `robustcomp supernode`, and all processes are forks of one (`warm.py`), which no user has.
        Otherwise every command runs as installed.
    database : str, optional
        The name of the SuperLink's file. Without one, it forgets everything when it ends.
    """

    def __init__(self, folder: Path, *, warm: bool = False, database: str | None = None) -> None:
        self.folder = folder
        self.database = database
        self.home = folder / "home"
        self.home.mkdir(parents=True)
        self.certificates = make_certificates(folder)
        (self.port,) = free_ports(1)
        token = uuid.uuid4().hex
        self._family = Family(f"{_TOKEN}={token}")
        kept = {name: value for name, value in os.environ.items() if name == _POLL or not name.startswith("FLWR_")}
        self._environ = kept | {
            _TOKEN: token,
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)]),
            "PYTHONPATH": os.pathsep.join(str(Path(folder).resolve()) for folder in _IMPORTED_FROM if folder),
            "FLWR_HOME": str(self.home),
            "FLWR_TELEMETRY_ENABLED": "0",
            "FLWR_DISABLE_UPDATE_CHECK": "1",
            "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
            "OMP_NUM_THREADS": "1",
            "NO_PROXY": "*",
            "no_proxy": "*",
        }
        self._warm = warm
        self._fork_server: Path | None = None
        self._stack = contextlib.ExitStack()
        (self.home / "config.toml").write_text(
            '[superlink]\ndefault = "deployment"\n\n[superlink.deployment]\n'
            f'address = "127.0.0.1:{self.port}"\nroot-certificates = "{self.certificates.authority}"\n',
            encoding="utf-8",
        )

    def __enter__(self) -> Self:
        """Start the SuperLink and wait until it answers."""
        try:
            # A socket's path must be short. A node that is killed leaves its folder here.
            scratch = tempfile.TemporaryDirectory(prefix="fl-", ignore_cleanup_errors=True)
            self.scratch = Path(self._stack.enter_context(scratch))
            self._environ["TMPDIR"] = str(self.scratch)
            if self._warm:
                self._start_fork_server(self.scratch / "forks")
            self.start_superlink()
        except BaseException:
            self._family.end(grace=3.0)
            self._stack.close()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        """End everything that was started. An error gets the end of every log, since CI keeps no files."""
        if isinstance(error, Exception):
            for log in sorted(self.folder.glob("*.log")):
                error.add_note(f"--- the end of {log.name}\n{_read(log)[-600:]}")
        with self._stack:
            self._family.end(grace=5.0)

    def start_superlink(self) -> None:
        """Start the SuperLink, also again once it has ended, and wait until it answers."""
        own = self.certificates
        tls = ["--ssl-ca-certfile", str(own.authority), "--ssl-certfile", str(own.certificate), "--ssl-keyfile", str(own.key)]
        command = ["flower-superlink", *tls, "--enable-supernode-auth", "--host", "127.0.0.1", "--port", str(self.port)]
        command += ["--database", self.database] if self.database else []
        self.superlink = _Logged(*self._start("superlink", command))
        wait_for(lambda: "Uvicorn running on" in self._living(self.superlink).log, "the SuperLink")

    def register(self, *names: str) -> dict[str, int]:
        """Register the key of each name, which is made if there is none; return the node ids."""
        started = {}
        for name in names:
            key = self.folder / f"{name}.key.pub"
            key = key if key.exists() else self.make_key(name)
            command = ["flwr", "supernode", "register", str(key), "deployment", "--format", "json"]
            started[name] = _Logged(*self._start(f"register-{name}", command))
        ids = {}
        for name, one in started.items():
            if one.process.wait(timeout=480) != 0 or "node-id" not in one.log:
                raise RuntimeError(f"registering {name} failed:\n{one.log}")
            ids[name] = int(json.loads(one.log[one.log.index("{") :])["node-id"])
        return ids

    def make_key(self, name: str) -> Path:
        """Make the key of a SuperNode; return the path of its public half."""
        return make_node_key(self.folder / f"{name}.key")

    def supernode(
        self,
        name: str,
        node_config: Mapping[str, ConfigValue],
        *,
        port: int | None = None,
        home: str | None = None,
        kind: str | None = None,
    ) -> Node:
        """Start a SuperNode with the key of a name; ``port`` may be a relay's, ``home`` names an empty home of its own.

        ``kind`` is a key of `SUPERNODES`. By default a warm deployment has ours, and another one Flower's.
        """
        config = " ".join(f"{key}={toml_value(value)}" for key, value in node_config.items())
        program = SUPERNODES[kind or ("robustcomp" if self._warm else "flower")]
        command = [*program, "--root-certificates", str(self.certificates.authority)]
        command += ["--superlink", f"127.0.0.1:{port or self.port}", "--node-config", config]
        command += ["--auth-supernode-private-key", str(self.folder / f"{name}.key")]
        command += ["--host", "127.0.0.1", "--port"]
        own = {} if home is None else {"FLWR_HOME": str(self.folder / home)}
        return Node(lambda: self._start(f"supernode-{home or name}", [*command, str(*free_ports(1))], own))

    def run(self, app: Path, run_config: Mapping[str, ConfigValue]) -> Run:
        """Start a run of an app and stream its log."""
        path = self.folder / "run-config.toml"
        path.write_text(run_config_toml(run_config), encoding="utf-8")
        return Run(*self._start("run", ["flwr", "run", str(app), "deployment", "--stream", "--run-config", str(path)]))

    def status(self) -> str:
        """Return the status of the latest run, as ``flwr ls`` says it."""
        return str(self._ask("ls")["runs"][0]["status"])

    def stop_run(self) -> None:
        """Stop the latest run, by ``flwr stop``."""
        self._ask("stop", str(self._ask("ls")["runs"][0]["run-id"]))

    def is_online(self, node: int) -> bool:
        """Whether the SuperLink offers a node to the ServerApp."""
        return any(int(one["node-id"]) == node and one["status"] == "online" for one in self._ask("supernode", "list")["nodes"])

    def _ask(self, *command: str) -> dict[str, Any]:
        asked = _Logged(*self._start(command[0], ["flwr", *command, "deployment", "--format", "json"]))
        asked.process.wait(timeout=480)
        return json.loads(asked.log[asked.log.index("{") :])

    def processes(self) -> frozenset[Process]:
        """Return everything that lives of it: what was started here, and what that has started."""
        return self._family.living()

    def memory(self, home: str) -> int:
        """Return the bytes in the processes of the node with this home, without mapped files. Shared pages count once."""
        kibibytes = 0
        for process in Family(f"FLWR_HOME={self.folder / home}").living():
            with contextlib.suppress(OSError):
                rollup = Path("/proc", str(process.pid), "smaps_rollup").read_text(encoding="ascii")
                kibibytes += sum(map(int, re.findall(r"^Pss_Anon:\s+(\d+)", rollup, re.MULTILINE)))
        return 1024 * kibibytes

    @contextlib.contextmanager
    def relay(self) -> Iterator[Relay]:
        """Put a counting relay before the SuperLink."""
        with relay(self.certificates, self.port) as one:
            yield one

    def _start_fork_server(self, folder: Path) -> None:
        folder.mkdir()
        self._environ["PATH"] = os.pathsep.join([str(write_commands(folder)), self._environ["PATH"]])
        command = [sys.executable, "-m", "benchmarks.harness.deployment.warm", str(folder)]
        process, log = self._start("warm", command, stdin=subprocess.PIPE)
        self._stack.enter_context(process)
        wait_for(lambda: self._living(_Logged(process, log)) and (folder / SOCKET).exists(), "the fork server")
        self._fork_server = folder

    def _start(
        self, name: str, command: list[str], further: Mapping[str, str] | None = None, *, stdin: int = subprocess.DEVNULL
    ) -> tuple[subprocess.Popen[bytes] | Forked, Path]:
        log = self.folder / f"{name}.log"
        environment = self._environ | dict(further or {})
        with log.open("wb") as output:
            if self._fork_server is not None:
                forked = Forked(self._fork_server, command, environment, self.folder, output.fileno())
                self._stack.enter_context(forked.connection)
                return forked, log
            process = subprocess.Popen(
                command,
                env=environment,
                cwd=self.folder,
                stdin=stdin,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        self._stack.callback(process.poll)
        return process, log

    @staticmethod
    def _living(one: _Logged) -> _Logged:
        if one.process.poll() is not None:
            raise RuntimeError(f"ended with status {one.process.poll()}:\n{one.log[-3000:]}")
        return one
