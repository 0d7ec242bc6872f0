"""Quarantined files on real nodes."""

import re
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from examples.local_cluster import LocalCluster
from quorumlog import Client
from quorumlog.eventstore import NewEvent
from support.command_line import run, succeed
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


def test_the_status_names_what_a_repair_has_removed_until_its_advice_is_followed(
    tmp_path: Path,
) -> None:
    with LocalCluster(tmp_path, nodes=1) as single, Client(*single.servers) as client:
        (node,) = single.nodes
        client.create_topic("orders", partitions=1, replicas=1)
        with client.producer("orders") as producer:
            for value in b"before", b"the damaged one", b"after":
                producer.send(value)
                producer.flush()
        assert node.terminate() == 0
        (segment,) = files_with(node.data, b"the damaged one")
        segment.write_bytes(segment.read_bytes().replace(b"damaged one", b"damaged 0ne"))
        succeed(single.servers, "log", "repair", str(node.data), "--yes")
        node.start()
        node.wait_serving()

        def problems() -> list:
            return [it for it in client.cluster_status().problems if it.name == "QuarantinedFiles"]

        wait_for("the problem", problems)
        (problem,) = problems()
        assert "quarantined files of orders/0, which may contain erased records" in problem.message
        (folder,) = segment.parent.glob("removed-*")
        kept = b"".join(path.read_bytes() for path in folder.glob("*.log"))
        assert b"damaged 0ne" in kept
        assert b"before" not in kept
        assert b"after" not in kept
        dump, delete = re.findall(r"`(.+?)`", problem.action)
        assert "offsets [1, 2)" in run(single.servers, *shlex.split(dump)[1:]).stdout
        subprocess.run(delete, shell=True, check=True)
        wait_for("the problem to end", lambda: not problems())
