"""Schemas of the lines in record files."""

from __future__ import annotations

import re
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator

from flwr_robustcomp.errors import printable

FORMAT = 11
"""The format version of a run's records. It is stored once, in the run's line in ``cells.jsonl``.

A change raises it, and `flwr_robustcomp.migrations.records` converts the former one.
"""

_Count = Annotated[int, Field(ge=0, le=2**63 - 1)]
_NodeId = Annotated[int, Field(ge=0, le=2**64 - 1)]
_Number = Annotated[float, Field(allow_inf_nan=False)]
_Node = Annotated[str, Field(pattern=r"\A[0-9]{1,20}\z")]
_Seconds = Annotated[float, Field(ge=0, le=1e12)]


class _Line(BaseModel):
    """The base of the line schemas. Strings and booleans are not coerced to numbers; newer versions may add fields."""

    model_config = ConfigDict(strict=True, extra="allow", frozen=True)

    @classmethod
    def check(cls, record: dict[str, Any]) -> None:
        """Validate a record against this schema, and raise ValueError with the first error."""
        try:
            cls.model_validate(record)
        except ValidationError as error:
            first = error.errors()[0]
            where, message = first["loc"][0], first["msg"].removeprefix("Value error, ")
            got = "" if first["type"] == "missing" else f", got {printable(repr(first['input']), 60)}"
            raise ValueError(f"{where}: {message[0].lower()}{message[1:]}{got}") from error


class _SpreadFacts(_Line):
    """The heterogeneity statistics of a round's updates; see `VectorSpread`."""

    ratio: _Number | None = None
    direction_ratio: _Number | None = None
    cosines: Annotated[list[_Number | None], Field(min_length=3, max_length=3)] | None = None


class _FindingFacts(_Line):
    """A node's `Finding`."""

    level: Literal["broken", "unusual"]
    kind: str
    seen: str
    since: _Count
    causes: list[str]
    advice: str
    cleared: bool


class _BestFacts(_Line):
    """The metric by which the server keeps a round's model, and its value."""

    metric: str
    value: _Number


class _RollbackFacts(_Line):
    """The rollback before a round; see `RolledBack`."""

    abandoned: _Count
    without: list[str]


class RoundLine(_Line):
    """The schema of a round record. Any further field is a metric: a number or a list of numbers, as in Flower."""

    __pydantic_extra__: dict[str, _Number | list[_Number | None] | None] = Field(init=False)

    cell: str
    round: _Count
    resumed: bool = False  # the run goes on after this round, so its later ones on record are void
    kept: _Count = 0
    trimmed: list[_NodeId] = []
    rejected: dict[_Node, str] = {}
    threshold: _Number | None = None
    bytes: _Count = 0
    bytes_sent: _Count | None = None
    bytes_dense: _Count | None = None
    bytes_dense_ahead: _Count = 0
    forms: dict[Annotated[str, Field(max_length=20)], _Count] = {}
    resent: list[_NodeId] = []
    skipped: str | None = None
    unattacked: bool = False
    delta: _Number | None = None
    alarm: str | None = None
    best_so_far: _BestFacts | None = None
    rolled_back: _RollbackFacts | None = None
    spread: _SpreadFacts | None = None
    minority_warning: str | None = None
    roster_warning: str | None = None
    node_findings: dict[_Node | Literal["-1"], _FindingFacts] = {}
    node_names: dict[_Node, str] = {}
    node_examples: dict[_Node, Annotated[float, Field(ge=0, le=2**53)]] = {}
    node_weights: dict[_Node, Annotated[float, Field(ge=0, le=1)]] = {}
    node_bytes: dict[_Node, Annotated[list[_Count], Field(min_length=2, max_length=2)]] = {}
    node_privacy: dict[_Node, Annotated[list[_Number | None], Field(min_length=2, max_length=2)]] = {}
    node_neighbours: dict[_Node, Literal["replace-one", "add-or-remove-one"]] = {}
    dropped_by: dict[_Node, str] = {}
    former_ids: dict[_Node, _NodeId] = {}
    abstained_nodes: list[_NodeId] = []
    norms: dict[str, Annotated[list[_Number | None], Field(min_length=3, max_length=3)]] = {}
    excess: dict[_Node, _Number | None] = {}
    kept_nodes: list[_NodeId] | None = None
    late: list[_NodeId] = []
    staleness: dict[_Node, _Count] = {}
    virtual_seconds: _Seconds | None = None
    arrived: dict[_Node, _Seconds] = {}
    seconds: dict[Annotated[str, Field(max_length=20)], _Seconds] = {}


BY_ROUND = frozenset(RoundLine.model_fields)
"""The reserved field names of a round record, which a metric must not use."""


class ProblemFacts(_Line):
    """Facts about a run's learning task, stored with the run so that a report need not build the task's model and data.

    ``metric`` names the main metric, ``better`` is its good direction, and ``dimension`` counts the model's float coordinates.
    """

    metric: Annotated[str, Field(min_length=1, max_length=100)]
    better: Literal["lower", "higher"]
    dimension: Annotated[int, Field(ge=1, le=2**53)] | None = None

    @field_validator("metric")
    @classmethod
    def _is_one(cls, metric: str) -> str:
        if metric in BY_ROUND:
            raise ValueError("must not be the name of another field of a round")
        return metric


class CellLine(_Line):
    """The schema of a line in ``cells.jsonl``: a run's key and scenario, and facts about its problem and compressor.

    Those facts are optional. A deployment has a name in ``deployment``, and an empty scenario.
    """

    format: _Count = 0
    cell: str
    scenario: dict[str, Any]
    settings: dict[str, dict[str, Any]] = {}
    deployment: Annotated[str, Field(min_length=1, max_length=200)] | None = None
    identity: str = ""  # of a deployment with checkpoints
    problem: ProblemFacts | None = None
    guaranteed_delta: Annotated[float, Field(ge=0, le=1)] | None = None
    projects: bool | None = None
    inputs: dict[str, str] | None = None  # the digests of the user's modules and data
    fingerprint: list[list[_Number]] | None = None  # of the first two models, in a run with the user's code or data
    warnings: list[str] = []
    failure: str | None = None

    @property
    def shown_name(self) -> str:
        """The name of a `Recorder`'s run. Its default is shown as "run", because a simulation may have written it."""
        return re.sub(r"^deployment( [0-9]+)?$", r"run\1", self.deployment or "")


class EventLine(_Line):
    """The schema of a line in ``events.jsonl``. A deployment's start or rollback goes on after ``round``."""

    event: Literal["start", "finish", "stop", "rollback"]
    cell: str = ""
    round: _Count = 0
    planned: _Count | None = None  # the round in which a start is to end
    former: str | None = None  # in the first start of a branch: the run whose rounds it has copied
    identity: str = ""  # a rollback knows its run only by this
    branch: str = ""  # the run's identity after a rollback
    without: list[str] = []  # the sites that stay out from then on


class CostLine(_Line):
    """The schema of a run's wall time, in seconds, and peak memory, in bytes."""

    cell: str
    seconds: _Seconds | None = None
    seconds_per_round: _Seconds | None = None
    peak_memory: Annotated[float, Field(ge=0, le=1e18)] | None = None


class StartLine(_Line):
    """The schema of a provenance line: a command that wrote to the folder, with its versions, machine and suites."""

    command: str
    started: str
    versions: dict[str, str]
    machine: dict[str, str | int | float | None]
    suites: dict[str, dict[str, Any]] = {}
