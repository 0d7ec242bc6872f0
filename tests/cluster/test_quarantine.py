"""Quarantined files on real nodes."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from examples.local_cluster import LocalCluster
from quorumlog import Client
from quorumlog.eventstore import NewEvent
from support.waiting import wait_for

pytestmark = pytest.mark.slow


def files_with(data_dir: Path, text: bytes) -> list[Path]:
    found = []
    for path in (data_dir / "groups").glob("*/*"):
        with suppress(FileNotFoundError, IsADirectoryError):
            found += [path] * (text in path.read_bytes())
    return found


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path, environment={"QUORUMLOG_RETENTION_INTERVAL_MS": "500"}) as started:
        yield started


def test_an_erased_stream_does_not_stay_in_a_quarantined_directory(
    cluster: LocalCluster, client: Client
) -> None:
    config = {"key_index": True, "segment_bytes": 65536}
    client.create_topic("people", partitions=1, replicas=3, config=config)
    store = client.event_store("people")
    for number in range(100):
        data = {"address": f"street-{number % 10}-{number:03}", "more": "x" * 3000}
        store.append(f"person-{number % 10}", NewEvent(data, "moved"))
    victim = cluster.nodes[1]
    wait_for("the last event", lambda: files_with(victim.data, b"street-9-099"))
    assert victim.terminate() == 0
    (segment,) = files_with(victim.data, b"street-5-035")
    segment.unlink()
    segment.with_name("hard-state").unlink()
    victim.start()
    victim.wait_serving()
    wait_for("the resync", lambda: files_with(victim.data, b"street-5-035"))
    lags = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 1000}
    client.alter_topic("people", config={"cleanup": "scavenge", **lags})
    store.delete("person-3")
    store.append("person-4", NewEvent({}, "moved"))
    wait_for("the erasure", lambda: not files_with(victim.data, b"street-3-"))
    wait_for(
        "the directory to be removed", lambda: not list(victim.data.glob("groups/*.damaged-*"))
    )
    assert files_with(victim.data, b"street-5-035")
