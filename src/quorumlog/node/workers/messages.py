"""What the supervisor and a worker tell each other, as lines of JSON on a pair of sockets."""

import json
from dataclasses import asdict, field
from typing import Any, Final

from quorumlog._dataclasses import dataclass

REPORT_INTERVAL_S: Final = 0.25


@dataclass(frozen=True, slots=True)
class Assignment:
    """The first line to a worker. ``settings`` are the fields of its ``NodeConfig``."""

    settings: dict[str, Any]
    number: int
    count: int
    machine: str
    supervisor: int
    """The id of that process."""


@dataclass(frozen=True, slots=True)
class Others:
    """The further lines to worker 0: whether all other workers pass these health checks."""

    startup: bool = False
    readiness: bool = False


@dataclass(frozen=True, slots=True)
class Report:
    """Each line of a worker. It also shows that its event loop runs."""

    node_id: str
    name: str
    seed: str
    """The address of its gossip."""
    startup: bool
    readiness: bool
    allows_workers: bool
    """The cluster has the feature level for further workers."""
    removed: list[str] = field(default_factory=list)
    """The workers that the cluster has removed from this machine, which itself stays."""


def line_of(message: Assignment | Others | Report) -> bytes:
    return json.dumps(asdict(message)).encode() + b"\n"
