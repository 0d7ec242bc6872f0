"""Starts nodes for a group of readers, and fills their topics."""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from bench.loads.systems import killed_at_the_end
from bench.reading import writing
from bench.reading.records import BATCH_SIZES
from bench.report import say
from examples.local_cluster import LocalCluster
from quorumlog import Client, RecordData

_WAIT_S: Final = 120.0
_POLL_S: Final = 0.02


@dataclass(frozen=True)
class Sites:
    """What a group of readers needs. Its nodes and stores stay open until ``stack`` is closed."""

    directory: Path
    values: list[bytes]
    runner: asyncio.Runner
    stack: ExitStack

    def start(self, name: str, nodes: int = 1, settings: Mapping[str, str] | None = None) -> "Site":
        return self.start_cluster(LocalCluster(self.directory / name, nodes, settings))

    def start_cluster(self, cluster: LocalCluster) -> "Site":
        self.stack.enter_context(killed_at_the_end(cluster))
        client = self.stack.enter_context(Client(*cluster.servers))
        return Site(cluster, client, self.values, self.runner)


class Site:
    """Running nodes, and a client."""

    def __init__(
        self, cluster: LocalCluster, client: Client, values: list[bytes], runner: asyncio.Runner
    ) -> None:
        self.cluster = cluster
        self.client = client
        self.runner = runner
        self.values = values
        self.records = [RecordData(value, key_of(number)) for number, value in enumerate(values)]

    def create(self, name: str, **settings: Any) -> None:
        """Create and fill a topic of one partition for each size of batches; see ``topic_of``."""
        for batch in BATCH_SIZES:
            topic = topic_of(name, batch)
            say(f"filling {topic}")
            self.client.create_topic(topic, **settings)
            self.append(topic, self.records, batch)
            writing.check_topic(self.client, topic, len(self.records), batch)

    def append(self, topic: str, records: Sequence[RecordData], batch: int) -> None:
        self.runner.run(writing.fill(self.cluster.servers, topic, records, batch))

    def leader(self, topic: str) -> str:
        return self.runner.run(writing.leaders_of(self.cluster.servers, topic))[0]


def topic_of(name: str, batch: int) -> str:
    return f"{name}.{batch}"


def key_of(number: int) -> bytes:
    """Two consecutive records have the same key, so compaction removes every second one."""
    return b"%d" % (number // 2)


def wait_until(is_done: Callable[[], bool], what: str, poll_s: float = _POLL_S) -> None:
    deadline_s = time.monotonic() + _WAIT_S
    while not is_done():
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"waited {_WAIT_S:.0f} s for {what}")
        time.sleep(poll_s)
