"""`LocalGrid`, the base of our simulation Grids."""

from __future__ import annotations

import itertools
from abc import abstractmethod
from collections.abc import Iterable
from types import TracebackType
from typing import Self

from flwr.app import Message, RecordDict
from flwr.serverapp import Grid, ServerApp

from flwr_robustcomp.errors import require
from flwr_robustcomp.simulations.engines.shard import node_id_of
from flwr_robustcomp.simulations.scenario import RunConfig
from flwr_robustcomp.wire.flower import Run, assume_identity, empty_run, server_context, wanted_ids, with_sender

__all__ = ["LocalGrid", "run_server_app"]

_run_ids = itertools.count(1)


class LocalGrid(Grid):
    """Base class of the simulation Grids, which host their nodes for one run. As a context manager it closes on exit.

    Parameters
    ----------
    num_nodes : int
        The number of nodes, at least 1. Each partition has a fixed node id.
    run_config : dict, optional
        The run config that the ServerApp and every ClientApp receive.

    Attributes
    ----------
    partition_of : dict of int to int
        Partition id of each node id.
    """

    def __init__(self, num_nodes: int, run_config: RunConfig | None = None) -> None:
        require(num_nodes >= 1, "num_nodes", num_nodes, "at least 1")
        self.run_config: RunConfig = dict(run_config or {})
        self.partition_of = {node_id_of(partition): partition for partition in range(num_nodes)}
        self._run = empty_run(next(_run_ids))
        self._message_ids = itertools.count(1)
        assume_identity(self._run.run_id)

    def set_run(self, run: Run) -> None:
        """Set the Flower run that this Grid's messages belong to."""
        self._run = run
        assume_identity(run.run_id)

    @property
    def run(self) -> Run:
        """The Flower run that this Grid's messages belong to."""
        return self._run

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        """Create a message from the server to the node ``dst_node_id``, without sending it."""
        return with_sender(Message(content, dst_node_id, message_type, group_id=group_id, ttl=ttl))

    def get_node_ids(self) -> Iterable[int]:
        """Return all node ids; every node is there from the start."""
        return list(self.partition_of)

    def pull_messages(
        self, reply_to_message_ids: Iterable[str] | None = None, *, message_ids: Iterable[str] | None = None
    ) -> Iterable[Message]:
        """Return the replies that have arrived for the given message ids, each once.

        Without ids, all replies are returned; not every Flower version allows that. ``message_ids`` is the first parameter's
        name up to Flower 1.42; passing both raises `TypeError`.
        """
        return self._pull(wanted_ids(reply_to_message_ids, message_ids))

    def wait_for_any(self, message_ids: Iterable[str], timeout: float | None) -> bool:
        """Wait until another reply to these messages may be ready; return False if no more will come.

        Strategies that stream replies use this method if the Grid has it. Flower's Grids can only be polled.
        """
        return False

    def _pull(self, wanted: list[str] | None) -> list[Message]:
        """Return the arrived replies to the ``wanted`` message ids, or to all messages if None, each once."""
        raise NotImplementedError(f"{type(self).__name__} must define pull_messages or _pull")

    @abstractmethod
    def close(self) -> None:
        """Release the nodes and any processes started for them."""

    def __enter__(self) -> Self:
        """Return self."""
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Close the Grid, releasing its nodes and any processes started for them."""
        self.close()

    def _next_message_id(self) -> str:
        return str(next(self._message_ids))


def run_server_app(app: ServerApp, grid: LocalGrid) -> None:
    """Run an unchanged ServerApp on one of our grids."""
    app(grid, server_context(grid.run.run_id, grid.run_config))
