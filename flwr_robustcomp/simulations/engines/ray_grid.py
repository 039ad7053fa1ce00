"""A Grid on Ray actors, and the serialisation of its messages."""

from __future__ import annotations

import contextlib
import copyreg
import gc
import io
import math
import pickle
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
from flwr.app import Array, Message, RecordDict
from flwr.clientapp import ClientApp

from flwr_robustcomp.errors import ConfigurationError, NodeError, WorkerError, require
from flwr_robustcomp.simulations.engines.grid import LocalGrid, NodeShard
from flwr_robustcomp.simulations.engines.incidents import collecting_warnings
from flwr_robustcomp.simulations.engines.ray_session import gpu_options, gpu_share, is_cluster, ray_session
from flwr_robustcomp.simulations.engines.ray_workers import LOG, capacity, cause_of, check_workers, driver_folder, within
from flwr_robustcomp.simulations.scenario import RunConfig
from flwr_robustcomp.wire.flower import LOG as FLOWER_LOG
from flwr_robustcomp.wire.flower import Metadata, addressed, envelope
from flwr_robustcomp.wire.flower.callers import loops_timeout

_APART_BYTES = 65536
"""Arrays of at least this many bytes are sent outside the pickle. Only messages with such Arrays use Ray's object store."""

Parcel = tuple[bytes, list[int], list[npt.NDArray[np.uint8]]]
"""A value serialised for Ray, as (pickle, indices, buffers).

The pickle omits the bytes of large Arrays. Those of the i-th are in ``buffers[indices[i]]``, so shared bytes are sent once.
"""


def seal(value: Any) -> Parcel:
    """Serialise a value for Ray, with the bytes of large Arrays outside the pickle.

    The C pickler avoids Ray's Python callback per object. Wrapping the bytes as NumPy arrays avoids a second copy.
    """
    order: list[int] = []
    blobs: dict[int, npt.NDArray[np.uint8]] = {}
    place: dict[int, int] = {}

    def reduce(array: Array) -> Any:
        data = array.data
        if len(data) < _APART_BYTES:
            return array.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
        blobs.setdefault(id(data), np.frombuffer(data, np.uint8))
        order.append(place.setdefault(id(data), len(place)))
        return Array, (array.dtype, array.shape, array.stype, pickle.PickleBuffer(data))

    stream = io.BytesIO()
    # A callback that returns nothing keeps the buffer out of the stream.
    pickler = pickle.Pickler(stream, pickle.HIGHEST_PROTOCOL, buffer_callback=lambda buffer: None)
    pickler.dispatch_table = {**copyreg.dispatch_table, Array: reduce}
    pickler.dump(value)
    return stream.getvalue(), order, list(blobs.values())


def unseal(parcel: Parcel) -> Any:
    """Deserialise the result of `seal`, copying each large buffer out of Ray's object store once."""
    objects, order, blobs = parcel
    data = [blob.tobytes() for blob in blobs]
    return pickle.loads(objects, buffers=[data[i] for i in order])


_POLL_SECONDS = 0.2
_PATIENCE = 60.0
"""Seconds between two looks at the cluster while actors start, and until the log says that they wait for CPUs."""


class _ShardActor:
    """A Ray actor that hosts a subset of the simulated nodes, and handles batches of messages with the same content."""

    def ready(self) -> None:
        """Return once Ray has started the actor."""

    def host(self, folder: str, *shard: Any) -> None:
        import torch  # noqa: PLC0415 (in the worker)

        torch.set_num_threads(1)  # so that actors do not compete for cores
        self._folder = contextlib.ExitStack()
        self._folder.enter_context(within(folder))
        self._shard = NodeShard(*shard)
        gc.freeze()  # spare later garbage collections from scanning the imported modules

    def handle(self, content: Parcel, batch: bytes) -> Parcel:
        shared = unseal(content)
        with collecting_warnings() as warnings:  # a worker's output does not reach the driver
            replies = self._shard.handle_all([addressed(shared, metadata) for metadata in pickle.loads(batch)])
        return seal((replies, warnings))

    def states(self) -> Parcel:
        return seal(self._shard.states())

    def restore(self, states: Parcel) -> None:
        self._shard.restore(unseal(states))


class RayGrid(LocalGrid):
    """A Flower Grid on Ray actors, on this machine or on an existing cluster.

    Parameters
    ----------
    client_app : ClientApp or str
        An unmodified ClientApp, or its import path ``"package.module:attribute"``, which each worker imports.
    num_nodes : int
        The number of nodes.
    num_workers : int, optional
        How many actors share the nodes; by default one for each of Ray's cores. Results do not depend on it. On a cluster,
        each reserves a CPU, so there are at most as many as it has.
    ray_address : str, optional
        The address of an existing cluster; by default Ray is started locally and stopped by `close`.
    run_config : dict, optional
        The run config that the ServerApp and every ClientApp receive.
    gpus : bool
        Whether the actors share the free GPUs, and so run only on machines that have one.

    Raises
    ------
    ConfigurationError
        If nothing answers at ``ray_address``, a machine has another version of this package, or the ClientApp cannot be
        imported.

    Notes
    -----
    A content that several messages share, such as the round's model, goes into the object store once and reaches each
    actor once. If an actor dies, its nodes' state is lost, and the Grid's methods raise `WorkerError`.
    """

    def __init__(
        self,
        client_app: ClientApp | str,
        num_nodes: int,
        *,
        num_workers: int | None = None,
        ray_address: str | None = None,
        run_config: RunConfig | None = None,
        gpus: bool = True,
    ) -> None:
        super().__init__(num_nodes, run_config)
        require(num_workers is None or num_workers >= 1, "num_workers", num_workers, "at least 1")
        self._stack = contextlib.ExitStack()
        self._session = self._stack.enter_context(ray_session(ray_address))
        self._actors: list[Any] = []
        self._pending: dict[Any, list[str]] = {}  # the ids of the messages in each running call
        self._warned: set[str] = set()
        self._call_of: dict[str, Any] = {}
        self._replies: dict[str, Message] = {}
        try:
            on_cluster = is_cluster(self._ray, ray_address)
            if on_cluster:
                check_workers(self._ray)
            self._start(num_workers, reserving=on_cluster, gpus=gpus)
            self._host(client_app)
        except BaseException:
            self.close()
            raise

    @property
    def _ray(self) -> Any:
        """The connected ``ray`` module. After a shutdown, any call would start a Ray that is open to the network."""
        if not self._session.is_initialized():
            raise WorkerError("Ray has been shut down, and this RayGrid's nodes with it. Make a new RayGrid")
        return self._session

    def _start(self, asked: int | None, *, reserving: bool, gpus: bool) -> None:
        """Start as many of the ``asked`` actors as the cluster holds, which may change meanwhile. Locally, all are started."""
        ray = self._ray
        some_gpu = 0.0
        if gpus and gpu_share(ray, 1):
            some_gpu = 1e-4  # so that only the machines with a GPU count
        workers = min(asked or capacity(ray, some_gpu) or 1, len(self.partition_of))
        share = gpu_share(ray, workers) if gpus else 0.0
        actor = ray.remote(num_cpus=int(reserving), **gpu_options(ray, share))(_ShardActor)
        self._actors = [actor.remote() for _ in range(workers)]
        starting = {one.ready.remote(): one for one in self._actors}
        started: list[Any] = []
        warn_at = time.monotonic() + (_PATIENCE if capacity(ray, share) or not reserving else 0)
        while starting and (not reserving or len(started) < max(1, capacity(ray, share))):
            for call in ray.wait(list(starting), timeout=_POLL_SECONDS)[0]:
                with self._failures():
                    ray.get(call)
                started.append(starting.pop(call))
            if time.monotonic() > warn_at:
                LOG.warning("%d of %d Ray actors have started. The others wait for free CPUs or GPUs", len(started), workers)
                warn_at = math.inf
        for one in starting.values():
            ray.kill(one)
        self._actors = started
        if starting and asked:
            LOG.warning("%d workers were asked for, but the Ray cluster has CPUs for %d", asked, len(started))

    def _host(self, client_app: ClientApp | str) -> None:
        """Deal the nodes out to the actors."""
        ray = self._ray
        nodes = len(self.partition_of)
        workers = len(self._actors)
        folder = driver_folder(ray)
        config = ray.put(self.run_config)
        calls = [
            actor.host.remote(folder, client_app, range(i, nodes, workers), nodes, self.run.run_id, config)
            for i, actor in enumerate(self._actors)
        ]
        with self._failures():
            try:
                ray.get(calls)
            except ray.exceptions.RayTaskError as error:
                why = cause_of(error).removeprefix("ConfigurationError: ")
                raise ConfigurationError(f"client_app must load on Ray's workers, got {client_app!r}: {why}") from error

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages to the actors of their nodes; return the messages' ids at once."""
        ray = self._ray
        ids: list[str] = []
        contents: dict[int, RecordDict] = {}
        batches: dict[int, dict[int, list[Metadata]]] = {}
        for message in messages:
            metadata = envelope(message, self._next_message_id())
            ids.append(metadata.message_id)
            contents[id(message.content)] = message.content
            # A message to an unknown node goes to the first worker, which replies with an error.
            worker = self.partition_of.get(metadata.dst_node_id, 0) % len(self._actors)
            batches.setdefault(id(message.content), {}).setdefault(worker, []).append(metadata)
        for key, by_worker in batches.items():
            parcel = seal(contents[key])
            content = ray.put(parcel) if parcel[2] else parcel
            for worker, batch in by_worker.items():
                packed = pickle.dumps(batch, pickle.HIGHEST_PROTOCOL)
                call = self._actors[worker].handle.remote(content, packed)
                self._pending[call] = [metadata.message_id for metadata in batch]
                self._call_of.update(dict.fromkeys(self._pending[call], call))
        return ids

    def _pull(self, wanted: list[str] | None) -> list[Message]:
        ids = [*self._replies, *self._call_of] if wanted is None else wanted
        self._collect(ids, timeout=loops_timeout() or 0)  # Flower's loop would sleep a second before it looks again
        return [self._replies.pop(message_id) for message_id in ids if message_id in self._replies]

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        """Send messages, wait for all replies or the timeout, and return the replies that arrived."""
        ids = list(self.push_messages(messages))
        self._collect(ids, timeout=timeout)
        return self.pull_messages(ids)

    def wait_for_any(self, message_ids: Iterable[str], timeout: float | None) -> bool:
        """Wait until a reply to one of these messages is ready; return False if none is ready or pending."""
        wanted = set(message_ids)
        if not wanted.isdisjoint(self._replies):  # it came in one batch with a reply that was pulled
            return True
        calls = self._calls(wanted)
        if calls:
            self._ray.wait(calls, timeout=timeout)
        return bool(calls)

    def node_states(self) -> dict[int, RecordDict]:
        """Return every node's `Context.state` by node id."""
        states: dict[int, RecordDict] = {}
        with self._failures():
            for call in [actor.states.remote() for actor in self._actors]:
                states |= unseal(self._ray.get(call))
        return states

    def restore_node_states(self, states: Mapping[int, RecordDict]) -> None:
        """Replace each node's `Context.state`, by node id; nodes missing from ``states`` get an empty state."""
        by_actor: list[dict[int, RecordDict]] = [{} for _ in self._actors]
        for node, state in states.items():
            if node in self.partition_of:
                by_actor[self.partition_of[node] % len(self._actors)][node] = state
        with self._failures():
            self._ray.get([actor.restore.remote(seal(shard)) for actor, shard in zip(self._actors, by_actor, strict=True)])

    def close(self) -> None:
        """Stop the actors, and Ray if it was started here."""
        for actor in self._actors:
            with contextlib.suppress(Exception):  # an actor that is gone already needs no stopping
                self._ray.kill(actor)
        self._actors = []
        self._stack.close()

    def _calls(self, message_ids: Iterable[str]) -> list[Any]:
        """Return the running calls that answer any of these messages."""
        return list({self._call_of[key] for key in message_ids if key in self._call_of})

    def _collect(self, message_ids: Iterable[str], *, timeout: float | None) -> None:
        """Wait until all these messages are answered or the timeout expires, and buffer the replies."""
        calls = self._calls(message_ids)
        for call in self._ray.wait(calls, num_returns=len(calls), timeout=timeout)[0] if calls else ():
            with self._failures():
                replies, warnings = unseal(self._ray.get(call))
            for warning in warnings:
                if warning not in self._warned:
                    self._warned.add(warning)
                    FLOWER_LOG.warning("%s", warning, extra={"place": (warning, 0)})
            for key in self._pending.pop(call):
                del self._call_of[key]
            self._replies.update({reply.metadata.reply_to_message_id: reply for reply in replies})

    @contextlib.contextmanager
    def _failures(self) -> Iterator[None]:
        """Raise Ray's errors as `WorkerError`. As error replies, they would pass for faults of the simulated nodes."""
        ray = self._ray
        try:
            yield
        except ray.exceptions.RayError as error:
            cause = getattr(error, "cause", None)
            if isinstance(cause, NodeError):
                raise cause from None
            why = cause_of(error).rstrip(".")
            raise WorkerError(f"a Ray worker failed: {why}. Run again; with a checkpoint, the run resumes") from error
