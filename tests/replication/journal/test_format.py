"""The bytes of a journal. If other ones are written now, the format needs a new version."""

from pathlib import Path
from random import Random

import pytest

from quorumlog.errors import Corrupt, StorageError
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.journal.entries import draft_of
from quorumlog.log.journal.reading import read_journal
from quorumlog.log.log import Log
from quorumlog.log.segments.paths import segment_name
from quorumlog.replication.group_list import GroupList
from quorumlog.replication.journal.config import JournalConfig
from quorumlog.replication.journal.files import JournalFiles
from quorumlog.types import RaftGroupId
from sim.disk import SimDisk
from sim.storage.batches import FixedClock

GOLDEN = Path(__file__).parents[1] / "golden"
FILES = {
    "groups/journal.anchor": GOLDEN / "journal.anchor",
    f"groups.journal/{segment_name(1)}": GOLDEN / "journal.log",
}
SEVEN, EIGHT = RaftGroupId(7), RaftGroupId(8)
BATCHES = [
    Draft.of(b"records", 2).stamp(5, 3, 10, 1000),
    Draft.of(b"command", 0, Kind.COMMAND).stamp(6, 3, 12, 1001),
]


def write_journal(body: bytes | None = None) -> SimDisk:
    """One write with batches of two groups, of which the second gets a new log afterwards."""
    disk, clock = SimDisk(Random(0)), FixedClock()
    disk.make_directory("groups")
    files = JournalFiles(disk, "groups", clock, GroupList(disk, "groups"), None, JournalConfig())
    files.prepare()
    for group in (SEVEN, EIGHT):
        files.note_entries(group)
    draft = draft_of([(SEVEN, BATCHES), (EIGHT, BATCHES)])
    files.append(draft if body is None else Draft.of(body, kind=Kind.COMMAND))
    assert files.log is not None
    files.log.flush()
    files.replay(EIGHT, Log.open(disk, "groups/8", LogConfig(), clock))
    return disk


def test_a_journal_is_written_as_in_release_0_4():
    disk = write_journal()
    for path, golden in FILES.items():
        assert disk.content(path).rstrip(b"\0") == golden.read_bytes().rstrip(b"\0")


def test_the_journal_of_release_0_4_is_read():
    disk = SimDisk(Random(0))
    for path, golden in FILES.items():
        disk.make_directory(path.partition("/")[0])
        disk.open(path, create=True).write_at(0, [golden.read_bytes()])
    contents = read_journal(disk, "groups", None)
    assert contents is not None
    assert contents.batches == {SEVEN: BATCHES}


def test_a_later_format_is_refused_and_not_taken_for_damage():
    with pytest.raises(StorageError, match="format version 2") as refusal:
        read_journal(write_journal(b"\x02later"), "groups", None)
    assert not isinstance(refusal.value, Corrupt)
