"""What the supervisor and a worker, one process of a node, tell each other.

Each message is a line of JSON on a pair of sockets::

    supervisor ── Assignment ──> worker      once, before the worker starts its node
    supervisor <── Report ────── worker      every REPORT_INTERVAL_S
    supervisor ── Others ──────> worker 0    whenever it changes

The health checks ``startup`` and ``readiness`` are those of ``ports/server.py``: the worker has
opened its partitions, and it is ready for clients.
"""

import json
from dataclasses import asdict, dataclass, field
from typing import Any, Final

REPORT_INTERVAL_S: Final = 0.25


@dataclass(frozen=True, slots=True)
class Assignment:
    """The first line to a worker, which tells it what to run.

    Attributes:
        settings: the fields of the worker's ``NodeConfig``.
        number: the number of this worker, from 0.
        count: how many workers the node is to have.
        machine: the node id of worker 0, with which the id of a further worker begins. Empty for
            worker 0 itself.
        supervisor: the process id of the supervisor.
    """

    settings: dict[str, Any]
    number: int
    count: int
    machine: str
    supervisor: int


@dataclass(frozen=True, slots=True)
class Others:
    """The further lines to worker 0: whether all other workers pass these health checks."""

    startup: bool = False
    readiness: bool = False


@dataclass(frozen=True, slots=True)
class Report:
    """The state of a worker, which is each line from it. Its arrival also shows that the event loop
    of the worker runs."""

    node_id: str
    name: str
    seed: str
    """The address of its gossip, through which other workers find the cluster."""
    startup: bool
    readiness: bool
    removed: list[str] = field(default_factory=list)
    """The node ids of the workers that the cluster has removed from this machine. Empty if it has
    removed the whole machine, whose directories must stay."""


def line_of(message: Assignment | Others | Report) -> bytes:
    return json.dumps(asdict(message)).encode() + b"\n"
