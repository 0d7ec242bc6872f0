"""Fuzz targets for the journal and the commit file of a node."""

from random import Random
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from fuzz.target import Target, expect
from quorumlog.errors import ProtocolError, StorageError
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.journal.anchor import Anchor
from quorumlog.log.journal.entries import draft_of, entries_of
from quorumlog.log.replica.commit_file import (
    CommitEntry,
    KnownCommit,
    commit_path_of,
    encode_commit,
    load_commits,
)
from quorumlog.types import Index, RaftGroupId, Term
from sim.disk import SimDisk

_CRC_AT: Final = 4
_CHECKED_AT: Final = 8


def _rounds() -> list[bytes]:
    entries = [
        (RaftGroupId(1), [Draft.of(b"first", 1).stamp(2, 1, 0, 5)]),
        (RaftGroupId(9), [Draft.of(b"", 0, Kind.COMMAND).stamp(7, 3, 4, 5)] * 2),
    ]
    return [bytes(draft_of([]).body), bytes(draft_of(entries).body)]


def _check_round(data: bytes) -> None:
    draft = draft_of((entry.group, [entry.batch]) for entry in entries_of(data))
    expect(draft.body == data, "decoded entries encode to the same bytes")


def _anchors() -> list[bytes]:
    void = {RaftGroupId(3): Index(8), RaftGroupId(70): Index(9)}
    return [Anchor(Term(5), Index(2), Index(9), each).encode() for each in ({}, void)]


def _check_anchor(data: bytes) -> None:
    anchor = Anchor.decode(data)
    expect(Anchor.decode(anchor.encode()) == anchor, "an encoded anchor decodes to the same")


def _repair_anchor(data: bytes) -> bytes:
    checked = data[_CHECKED_AT:]
    return data[:_CRC_AT] + crc32c(checked).to_bytes(4, "little") + checked


def _commit_files() -> list[bytes]:
    commits = [KnownCommit(RaftGroupId(n), Index(9 * n), Term(2), n == 1) for n in range(3)]
    return [b"".join(encode_commit(*each) for each in commits)]


def _check_commit_file(data: bytes) -> None:
    disk = SimDisk(Random(0))
    disk.make_directory("data")
    disk.open(commit_path_of("data/groups"), create=True).write_at(0, [data])
    commits = load_commits(disk, "data/groups")
    expect(all(encode_commit(*each) in data for each in commits), "only whole entries count")
    first = next((each for each in commits if each.group == 1), None)
    found = CommitEntry(disk, "data/groups", RaftGroupId(1)).load()
    expect(found == first, "the reader of one entry agrees with the reader of all")


JOURNAL_TARGETS: Final = (
    Target("journal-round", _check_round, (ProtocolError, StorageError), _rounds),
    Target("journal-anchor", _check_anchor, (ProtocolError,), _anchors, _repair_anchor),
    Target("commit-file", _check_commit_file, (), _commit_files),
)
