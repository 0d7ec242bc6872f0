"""Builds the data directories of three nodes with an event store, a table and a queue."""

import random
import shutil
from pathlib import Path
from typing import Final, NamedTuple

import quorumlog
from bench.figures import Scale
from bench.report import say
from examples.local_cluster import LocalCluster
from quorumlog import Client
from quorumlog.eventstore import NewEvent
from quorumlog.types import RecordData

STORE: Final = "orders"
TABLE: Final = "sessions"
JOBS: Final = "jobs"
QUEUE: Final = "workers"

_BATCH: Final = 1000
_JOB_KEYS: Final = 100
_DELAY_S: Final = 7 * 24 * 3600


class Sizes(NamedTuple):
    events: int
    changes: int
    jobs: int

    @classmethod
    def of(cls, scale: Scale) -> "Sizes":
        return cls(*(scale.count(full, _BATCH) for full in (2_000_000, 1_000_000, 100_000)))

    def any_stream(self) -> str:
        return f"order-{random.randrange(self.events // 10)}"

    def any_key(self) -> str:
        return f"user-{random.randrange(self.changes // 4)}"


def built(directory: Path, sizes: Sizes) -> Path:
    """The directory of a stopped cluster with this much data. It is built unless it exists."""
    complete = directory / "-".join(map(str, sizes))
    if not complete.exists():
        draft = directory / "draft"
        shutil.rmtree(draft, ignore_errors=True)
        with LocalCluster(draft) as cluster, quorumlog.connect(",".join(cluster.servers)) as client:
            client.alter_cluster(balance=False)
            for add in (_add_jobs, _add_changes, _add_events):
                add(client, sizes)
        draft.rename(complete)
    return complete


def _add_events(client: Client, sizes: Sizes) -> None:
    say(f"appending {sizes.events:,} events")
    client.create_topic(STORE, 1, 3, config={"key_index": True})
    store = client.event_store(STORE)
    for _ in range(sizes.events // _BATCH):
        store.append_batch(
            [(sizes.any_stream(), NewEvent({"cents": cents}, "paid")) for cents in range(_BATCH)]
        )


def _add_changes(client: Client, sizes: Sizes) -> None:
    say(f"making {sizes.changes:,} changes")
    client.create_topic(TABLE, 1, 3, config={"table": True})
    table = client.table(TABLE)
    for _ in range(sizes.changes // _BATCH * 10):
        keys: set[str] = set()
        while len(keys) < _BATCH // 10:
            keys.add(sizes.any_key())
        transaction = table.transaction()
        for key in keys:
            transaction.put(key, b"seen")
        transaction.commit()


def _add_jobs(client: Client, sizes: Sizes) -> None:
    """The first job of each key is delayed, and the others wait for it. A new leader has to decode
    all such jobs, unlike those that are unread or delayed."""
    say(f"opening {sizes.jobs:,} jobs")
    client.create_topic(JOBS, 2, 3)
    with client.producer(JOBS) as producer:
        producer.send_many(
            RecordData(b"open", b"%d" % (it % _JOB_KEYS)) for it in range(sizes.jobs)
        )
        for partition in range(2):
            producer.send(b"last", partition=partition)
    with client.queue(JOBS, QUEUE, ordered=True) as queue:
        for _ in range(_JOB_KEYS + 2):
            job = queue.get(timeout_s=60)
            if job.value == b"last":
                job.accept()
            else:
                job.release(_DELAY_S)
