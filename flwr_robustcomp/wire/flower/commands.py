"""Flower's commands run in this process, and the hooks and shorter pauses that `robustcomp supernode` puts into them."""

from __future__ import annotations

import contextlib
import functools
import importlib
import math
import os
import threading
import time
from collections.abc import Callable
from importlib.metadata import entry_points
from types import SimpleNamespace
from typing import Any

from flwr_robustcomp._internal.signatures import signature_of
from flwr_robustcomp.errors import ConfigurationError
from flwr_robustcomp.wire.flower import flower_version, internal, warn_renamed

CLIENT_APP, SUPERNODE = "flwr-clientapp", "flower-supernode"

_PARSER = "flwr.supernode.cli.flower_supernode:_parse_args_run_supernode"
_STATE = "flwr.supernode.nodestate.in_memory_nodestate:InMemoryNodeState"
_MAIN_LOOP = "flwr.supernode.start_client_internal:"
_RECEIVE = "_pull_and_store_message"

_LATE_IMPORTS = ("httpcore", "certifi")
"""Modules that Flower's HTTP client imports when it connects."""

_TASK_POLL = "FLWR_SUPEREXEC_TASK_POLL_INTERVAL"
"""Seconds between the SuperExec's polls of its SuperNode. Flower reads it from 1.37 on; the default is 1."""


def load_command(name: str) -> Callable[[], object]:
    """Import the function behind one of Flower's commands."""
    for entry_point in entry_points(group="console_scripts", name=name):
        function: Callable[[], object] = entry_point.load()
        return function
    raise ConfigurationError(f"Flower must have the command {name}, got Flower {flower_version()} without it")


def reason_to_stay_cold() -> str | None:
    """Return why the SuperNode of `sys.argv` cannot use a template, or None. Exit as Flower does on ``-h`` or a wrong flag."""
    parser, state = internal(_PARSER), internal(_STATE)
    has_methods = all(hasattr(state, name) for name in ("claim_task", "finish_task", "get_fab"))
    hooks_fit = has_methods and _takes(getattr(state, "create_task", None), "fab_hash")
    if parser is None or not hooks_fit or internal(_MAIN_LOOP + _RECEIVE) is None:
        return f"Flower {flower_version()} has changed its SuperNode; upgrade flwr_robustcomp"
    options = parser().parse_args()
    if getattr(options, "isolation", None) != "subprocess":
        return "under --isolation process, a separate SuperExec starts the ClientApp"
    if getattr(options, "runtime_dependency_install", True):
        return "Flower installs the app's dependencies, which may differ from this environment's"
    return None


def hook_supernode(prepare: Callable[[str, bytes], None], is_ready: Callable[[], bool]) -> None:
    """Add two hooks to this process's SuperNode, and shorten its pauses.

    Parameters
    ----------
    prepare : callable
        Gets the hash and the bytes of a message's app, after Flower has verified it and before the message is downloaded.
    is_ready : callable
        Whether the message's process may start. Until then its task stays unclaimed, since a claim expires in 30 s.

    Notes
    -----
    A task also stays unclaimed until its message is downloaded. A process that started earlier would ask for the message after
    1, 2, 4 and 8 s. A quick one could also answer a message whose receipt then fails, and put every later reply off by one.
    If the download is given up, as when its run ends, the task gets no process. That would wait for its message for hours.
    """
    main_loop = internal(_MAIN_LOOP)
    state_class = internal(_STATE)
    receive_message = getattr(main_loop, _RECEIVE)
    create_task, claim_task = state_class.create_task, state_class.claim_task
    pauses = Pauses()
    downloading = threading.Event()
    give_up: list[Callable[[], object]] = []  # ends the task of the message that is being downloaded

    def receive(*arguments: Any, **options: Any) -> Any:
        try:
            run_id = receive_message(*arguments, **options)
            if run_id is None and give_up:
                give_up[0]()
            return run_id
        finally:
            give_up.clear()
            downloading.clear()

    def create(state: Any, *arguments: Any, **options: Any) -> Any:
        fab_hash = options.get("fab_hash")
        if not (fab_hash and threading.current_thread() is threading.main_thread() and (fab := state.get_fab(fab_hash))):
            return create_task(state, *arguments, **options)
        downloading.set()
        pauses.reset()
        prepare(fab_hash, fab.content)
        task = create_task(state, *arguments, **options)
        give_up.append(functools.partial(state.finish_task, task, "failed", "Its message was not downloaded."))
        return task

    def claim(*arguments: Any, **options: Any) -> Any:
        return claim_task(*arguments, **options) if not downloading.is_set() and is_ready() else None

    setattr(main_loop, _RECEIVE, receive)
    state_class.create_task = create
    state_class.claim_task = claim
    os.environ.setdefault(_TASK_POLL, "0.2")
    if hasattr(main_loop, "time"):
        main_loop.time = SimpleNamespace(**{**vars(time), "sleep": pauses.sleep})
    else:
        warn_renamed("the SuperNode's pauses", "a message waits up to 3 s longer")
    _shorten_back_off(main_loop)


def prepare_client_app() -> None:
    """Finish the imports of ``flwr-clientapp``."""
    for module in _LATE_IMPORTS:
        with contextlib.suppress(ImportError):
            importlib.import_module(module)


def _takes(function: Any, *parameters: str) -> bool:
    return callable(function) and signature_of(function).parameters.keys() >= set(parameters)


def _shorten_back_off(main_loop: Any) -> None:
    """Ask again within a second for an object that the ServerApp still uploads. Flower's time limit stays."""
    options = {"initial_backoff": 0.1, "backoff_cap": 1.0, "max_tries_per_object": None}
    if _takes(getattr(main_loop, "pull_objects", None), *options):
        main_loop.pull_objects = functools.partial(main_loop.pull_objects, **options)
    else:
        warn_renamed("pull_objects", "a large message waits up to 10 s longer")


class Pauses:
    """The pauses of the SuperNode's main loop. Flower sleeps 3 s between polls of the SuperLink, and 0.5 s for a reply.

    The next message is likeliest just after a reply. So polls pause for a tenth of the time since then, and a node that has
    been idle for 30 s costs the SuperLink no more than Flower's.
    """

    _SHORTEST, _SHARE, _LOCAL = 0.1, 0.1, 0.02

    def __init__(self) -> None:
        self._idle_since = math.inf

    def reset(self) -> None:
        """Note that a message has arrived."""
        self._idle_since = math.inf

    def sleep(self, seconds: float) -> None:
        """Sleep in place of Flower's ``seconds``, and never for longer."""
        if seconds < 1:  # a look into this process's own memory
            time.sleep(min(seconds, self._LOCAL))
            return
        now = time.monotonic()
        self._idle_since = min(self._idle_since, now)
        time.sleep(min(seconds, max(self._SHORTEST, self._SHARE * (now - self._idle_since))))
