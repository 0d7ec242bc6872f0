"""Writes the derived files that release 0.7 added: the runs of key indexes, and position files.

``make_data.py`` calls it.
"""

import shutil
from pathlib import Path
from unittest.mock import patch
from uuid import UUID

import quorumlog
from quorumlog import Client, Compaction, RecordData
from quorumlog.cli.main import run
from quorumlog.eventstore import NewEvent
from support.waiting import wait_for
from upgrade.opening import running_node

SEGMENT_BYTES = 64 * 1024
STREAMS = [f"order-{number}" for number in range(7)]
EVENTS = [
    NewEvent(
        number,
        "paid" if number % 100 else "refunded",
        id=UUID(int=number + 1),
        correlation_id=f"batch-{number // 50}",
    )
    for number in range(700)
]
"""The offsets of the common type take more than a block, so a run stores them in pages."""
FIRST_EVENTS = 600
"""Those in the first run."""
BATCH_EVENTS = 20
KEYED = [
    RecordData(b"%d" % number + b"." * 1000, b"%d" % (number % 3), {"quorumlog-id": b"%d" % number})
    for number in range(300)
]


def stream_of(position):
    return STREAMS[position // BATCH_EVENTS % len(STREAMS)]


def append_events(store, positions):
    for first in positions[::BATCH_EVENTS]:
        store.append(stream_of(first), *EVENTS[first : first + BATCH_EVENTS])


def write_store(directory, **settings):
    """Each close writes a run. The second one hides a part of a stream in the first."""
    settings["segment_bytes"] = SEGMENT_BYTES
    with quorumlog.open_event_store(directory, **settings) as store:
        append_events(store, range(FIRST_EVENTS))
        store.load(STREAMS[0])  # brings the index to the end of the log
    with quorumlog.open_event_store(directory, **settings) as store:
        append_events(store, range(FIRST_EVENTS, len(EVENTS)))
        store.truncate(STREAMS[0], BATCH_EVENTS)
        store.load(STREAMS[0])


def write_compacted(directory):
    """The index still has the rows of the removed records, and further rows that hide them."""
    settings = {"key_index": True, "segment_bytes": SEGMENT_BYTES}
    with quorumlog.open(directory, **settings) as log:
        for record in KEYED:
            log.append_keyed([record])
        log.newest(b"0")
    with (
        patch("quorumlog.log.key_index.runs.store.RunKeyStore._needs_purge", return_value=False),
        quorumlog.open(directory, compaction=Compaction(min_lag_s=0), **settings) as log,
    ):
        assert log.housekeep().compaction.totals.records_dropped


def write_node(directory, killed):
    with running_node(directory) as address, Client(address) as client:
        append_events(client.event_store("shop"), range(FIRST_EVENTS))
        wait_for("a run", lambda: list(directory.rglob("*.run")), 90)
        wait_for("a position file", lambda: list(directory.rglob("*.positions")), 90)
    with running_node(directory) as address, Client(address) as client:
        store = client.event_store("shop")
        append_events(store, range(FIRST_EVENTS, len(EVENTS)))
        store.truncate(STREAMS[0], BATCH_EVENTS)
        # The copy is like a disk after a crash: the log has events that are in no run yet.
        shutil.copytree(directory, killed, ignore=shutil.ignore_patterns("*.lock"))


def write_indexes(root: Path) -> None:
    root.mkdir()
    assert run(["log", "new-key", str(root / "keys.toml")]) == 0
    # Otherwise an index of this size would be a single run.
    with patch("quorumlog.log.key_index.runs.layers.SMALL_RUN_BYTES", 0):
        write_store(root / "plain")
        write_store(root / "encrypted", keys=root / "keys.toml")
        write_compacted(root / "compacted")
        write_node(root / "stopped", root / "killed")
