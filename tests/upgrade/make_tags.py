"""Writes what release 0.8 added to event stores: tags, and events without a stream.

``make_data.py`` calls it.
"""

import shutil
from pathlib import Path

import quorumlog
from quorumlog import Client
from quorumlog.eventstore import NewEvent
from support.command_line import succeed
from upgrade.opening import running_node

EVENTS = [
    ("course-1", "opened", ("course:1",)),
    ("course-1", "noted", ()),
    (None, "enrolled", ("course:1", "student:é")),
    ("gone", "enrolled", ("course:1", "student:gone")),
    (None, "enrolled", ("course:2", "student:é", 'a","b')),
]
"""The stream, type and tags at each position. The stream ``gone`` is then deleted."""


def write_events(store):
    for position, (stream, kind, tags) in enumerate(EVENTS):
        store.append(stream, NewEvent({"number": position}, kind, tags=tags))
    store.delete("gone")
    list(store.list_streams())  # fills the key index


def write_tags(root: Path) -> None:
    root.mkdir()
    with quorumlog.open_event_store(root / "embedded") as store:
        write_events(store)
    with running_node(root / "stopped") as address, Client(address) as client:
        write_events(client.event_store("school"))
        succeed([address], "cluster", "backup", str(root / "backups"))
        # The copy is like a disk after a crash: all acknowledged records are synced.
        shutil.copytree(root / "stopped", root / "killed", ignore=shutil.ignore_patterns("*.lock"))
