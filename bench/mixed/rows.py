"""Which neighbours each system gets."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Final

from bench.figures import Scale
from bench.loads import clients
from bench.loads.traffic import Protocol
from bench.mixed import jetstream, kafka, quorumlog
from bench.mixed.neighbour import Neighbour, Site
from bench.peers.jetstream import version as jetstream_version
from bench.peers.kafka import version as kafka_version
from bench.report import release


class Source(Enum):
    """Where the nodes find the data of the neighbours."""

    PAGE_CACHE = auto()
    DISK = auto()
    CLOUD_DISK = auto()


@dataclass(frozen=True)
class Row:
    name: str
    """For the command line."""
    title: str
    source: Source = Source.PAGE_CACHE
    seconds: float = 4.0
    """A run lasts at least this long, and until each neighbour has reported records."""
    is_repeatable: bool = True
    """False if its work can be done only once on the same nodes."""


@dataclass(frozen=True)
class System:
    name: str
    """For the command line."""
    title: str
    version: Callable[[], str]
    """Of the servers. Raises Missing."""
    run: Callable[[Path, Scale, Sequence[str]], AbstractAsyncContextManager[Site]]
    """Starts the nodes, with the topic of the service. quorumlog's commands get the prefix."""
    protocol: Protocol
    rows: Mapping[Row, Sequence[Neighbour]]
    finish_setup: Callable[[Site], Awaitable[None]] | None = None
    """Runs when all data is stored and the service is connected."""
    terms: Callable[[Site], Awaitable[dict[str, int]]] | None = None

    def with_only(self, names: Sequence[str]) -> "System":
        return replace(self, rows={row: it for row, it in self.rows.items() if row.name in names})


QUIET: Final = Row("quiet", "nothing")
_CACHED: Final = Row("cached", "a cached replay")
_COLD: Final = Row("cold", "a cold replay", Source.DISK)
_IMPORT: Final = Row("import", "an import")
_KAFKA_CLIENT: Final = Row("kafka-client", "a cached replay by a Kafka client")
_CLOUD: Final = Row("cloud", "a cold replay, cloud disk", Source.CLOUD_DISK)
_STREAMS: Final = Row("streams", "cold event streams, cloud disk", Source.CLOUD_DISK)
_PROJECTION: Final = Row("projection", "a projection's rebuild, cloud disk", Source.CLOUD_DISK)
_QUEUE: Final = Row(
    "queue", "a queue's backlog, cloud disk", Source.CLOUD_DISK, is_repeatable=False
)
_SEVERAL: Final = Row("several", "replay, streams and import, cloud disk", Source.CLOUD_DISK)
_REPLICA: Final = Row(
    "replica", "a new replica, cloud disk", Source.CLOUD_DISK, seconds=0.0, is_repeatable=False
)

COMPARED: Final = (_CACHED, _COLD, _IMPORT)
"""All systems can have these rows."""
FURTHER: Final = (_KAFKA_CLIENT, _CLOUD, _STREAMS, _PROJECTION, _SEVERAL, _REPLICA, _QUEUE)
"""Only quorumlog has these, and gets them after the others. The real disk comes before the cloud
disk, which turns off the read-ahead of open files. The queue is last, because the node takes back
the jobs of its killed consumer later."""

SYSTEMS: Final = (
    System(
        "quorumlog",
        "quorumlog",
        release,
        partial(quorumlog.run, 1),
        clients.NATIVE,
        {
            _CACHED: [quorumlog.REPLAY],
            _COLD: [quorumlog.REPLAY],
            _IMPORT: [quorumlog.IMPORT],
            _KAFKA_CLIENT: [quorumlog.KAFKA_REPLAY],
            _CLOUD: [quorumlog.REPLAY],
            _STREAMS: [quorumlog.STREAMS],
            _PROJECTION: [quorumlog.PROJECTION],
            _SEVERAL: [quorumlog.REPLAY, quorumlog.STREAMS, quorumlog.IMPORT],
            _QUEUE: [quorumlog.QUEUE],
        },
        quorumlog.finish_setup,
        quorumlog.terms,
    ),
    System(
        "cluster",
        "quorumlog, 3 nodes",
        release,
        partial(quorumlog.run, 3),
        clients.NATIVE,
        {_CLOUD: [quorumlog.REPLAY], _REPLICA: [quorumlog.NEW_REPLICA]},
        quorumlog.finish_setup,
        quorumlog.terms,
    ),
    System(
        "kafka",
        "Kafka",
        kafka_version,
        kafka.run,
        clients.KAFKA_WITHOUT_LINGER,
        {_CACHED: [kafka.REPLAY], _COLD: [kafka.REPLAY], _IMPORT: [kafka.IMPORT]},
    ),
    System(
        "jetstream",
        "JetStream",
        jetstream_version,
        jetstream.run,
        clients.JETSTREAM,
        {_CACHED: [jetstream.REPLAY], _COLD: [jetstream.REPLAY], _IMPORT: [jetstream.IMPORT]},
    ),
)
