"""The systems that get the loads. Each has three nodes, and its default settings."""

import abc
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from bench.loads import clients
from bench.loads.traffic import Protocol
from bench.peers import jetstream, kafka
from bench.peers.system import NODES, Variant, repeat_until_done
from bench.report import release
from bench.servers import killed_at_the_end
from examples.local_cluster import LocalCluster, Place, free_address
from quorumlog import AsyncClient, QuorumlogError

_KAFKA_SETTINGS: Final = {"group.initial.rebalance.delay.ms": 0, **kafka.PROMPT_DELETION}
"""These only shorten the time between two loads."""


class Nodes(abc.ABC):
    """Three running nodes, whose command lines name ``directory``."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    @abc.abstractmethod
    async def create(self, topic: str, partitions: int, *, on_disk: bool = True) -> list[str]:
        """Create a topic with three replicas. Returns the addresses for its clients.

        Only Kafka gets topics that are not ``on_disk``.
        """

    def delete_topic(self) -> None:  # noqa: B027  # only nodes that get several loads need it
        """Delete the last topic, whose idle partitions would take CPU time from the next load."""


@dataclass(frozen=True)
class System:
    """Servers, and the protocol with which they are used."""

    name: str
    """For the command line."""
    title: str
    version: Callable[[], str]
    """Of the servers. Raises Missing."""
    run: Callable[[Path, Sequence[str]], AbstractAsyncContextManager[Nodes]]
    """Starts the nodes in a directory, and ends them. quorumlog's commands get the prefix."""
    protocol: Protocol
    needs_warm_up: bool = False
    """If so, one cluster gets all loads of all such systems. Otherwise each run has a new one."""
    on_disk: bool = True
    """Whether it syncs before it acknowledges."""


class _Quorumlog(Nodes):
    def __init__(self, directory: Path, servers: list[str], addresses: list[str]) -> None:
        super().__init__(directory)
        self._servers = servers
        self._addresses = addresses

    async def create(self, topic: str, partitions: int, *, on_disk: bool = True) -> list[str]:
        async with AsyncClient(*self._servers) as client:
            await client.create_topic(topic, partitions, NODES)
            # The elections of many partitions would delay the first calls of the clients.
            await repeat_until_done(partial(client.offsets, topic), QuorumlogError)
        return self._addresses


@contextlib.asynccontextmanager
async def _run_quorumlog(
    directory: Path, launcher: Sequence[str], *, kafka_port: bool
) -> AsyncIterator[Nodes]:
    brokers = [free_address() for _ in range(NODES)]
    places = [
        Place(
            free_address(),
            free_address(),
            {"QUORUMLOG_KAFKA": broker} if kafka_port else {},
            launcher,
        )
        for broker in brokers
    ]
    with killed_at_the_end(LocalCluster(directory, places=places)) as cluster:
        yield _Quorumlog(directory, cluster.servers, brokers if kafka_port else cluster.servers)


class _Kafka(Nodes):
    def __init__(self, directory: Path, cluster: kafka.Kafka) -> None:
        super().__init__(directory)
        self._cluster = cluster
        self._last_topic = ""

    async def create(self, topic: str, partitions: int, *, on_disk: bool = True) -> list[str]:
        self.delete_topic()
        await self._cluster.create(topic, Variant(KAFKA.title, on_disk), partitions)
        self._last_topic = topic
        return self._cluster.brokers

    def delete_topic(self) -> None:
        if self._last_topic:
            self._cluster.delete(self._last_topic)
            self._last_topic = ""


@contextlib.asynccontextmanager
async def _run_kafka(directory: Path, launcher: Sequence[str]) -> AsyncIterator[Nodes]:
    async with kafka.run(kafka.DEFAULT_JVM, _KAFKA_SETTINGS, directory) as cluster:
        yield _Kafka(directory, cluster)


class _JetStream(Nodes):
    def __init__(self, directory: Path, cluster: jetstream.JetStream) -> None:
        super().__init__(directory)
        self._cluster = cluster

    async def create(self, topic: str, partitions: int, *, on_disk: bool = True) -> list[str]:
        return await self._cluster.create_partitions(topic, partitions)


@contextlib.asynccontextmanager
async def _run_jetstream(directory: Path, launcher: Sequence[str]) -> AsyncIterator[Nodes]:
    async with jetstream.run(directory, synced=True) as cluster:
        yield _JetStream(directory, cluster)


NATIVE: Final = System(
    "native",
    "quorumlog",
    release,
    partial(_run_quorumlog, kafka_port=False),
    clients.NATIVE,
)
PORT: Final = System(
    "port",
    "quorumlog, Kafka port",
    release,
    partial(_run_quorumlog, kafka_port=True),
    clients.KAFKA,
)
KAFKA: Final = System(
    "kafka", "Kafka", kafka.version, _run_kafka, clients.KAFKA, needs_warm_up=True
)
KAFKA_DEFAULT: Final = replace(
    KAFKA, name="kafka-default", title="Kafka without fsync", on_disk=False
)
JETSTREAM: Final = System(
    "jetstream",
    "JetStream",
    jetstream.version,
    _run_jetstream,
    clients.JETSTREAM,
)
SYSTEMS: Final = (NATIVE, PORT, KAFKA, KAFKA_DEFAULT, JETSTREAM)
