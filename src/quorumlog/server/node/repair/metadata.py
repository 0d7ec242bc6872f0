"""Reads what is left of a node's metadata, and rebuilds the only copy of it.

A gap cannot stand for a lost command of the metadata. Commands take the numbers of Raft groups from
a counter, so each later topic would get the directories of another one. The rebuilt metadata is
therefore the state before the first lost command, continued as after a restore. Each partition that
is newer than this state becomes a topic of its own, so that its records stay readable.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.durable_files import replace_file
from quorumlog._shared.tables.restoring import SKIPPED_GROUPS, LostTime
from quorumlog.log.format.batch import Kind
from quorumlog.log.inspection.damage import ORIGIN, Point
from quorumlog.log.inspection.quarantine import Quarantine
from quorumlog.log.opening.install import DRAFT_NAME, commit_install, is_emptied
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.state_snapshot import LogOrigin, StateSnapshot, encode_snapshot
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.replication.core.members import Members
from quorumlog.server.metadata import snapshot as metadata_snapshot
from quorumlog.server.metadata.model import PartitionInfo, Topic
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.node.identity import Identity
from quorumlog.server.node.repair.stored_members import intact_batches, newest_state, plain
from quorumlog.types import Index, NodeId, Offset, RaftGroupId, Term

_SKIPPED_INDEXES: Final = 1_000_000_000
"""The rebuilt log begins after all batches that the lost one can have had. So the copies of other
workers get its state, and clients do not take it for an older one."""


@dataclass(frozen=True, slots=True)
class StoredMetadata:
    """The metadata as far as its snapshot and the batches that continue it tell.

    Attributes:
        end: the place after the last of these batches.
        is_cut_off: there are later batches, which do not continue them.
    """

    state: MetadataState
    end: Point
    is_cut_off: bool


def read_metadata(disk: Disk, directory: str, keys: KeyRing | None) -> StoredMetadata:
    """Changes nothing. Raises KeyMissing, and ProtocolError for the state of a later release."""
    state, end = MetadataState(), ORIGIN
    saved = newest_state(disk, directory)
    if saved is not None:
        state.restore(saved.state)
        end = Point(Index(saved.index + 1), saved.next_offset, saved.term, saved.timestamp_ms)
    for item in intact_batches(disk, directory, keys, after=end.index - 1):
        header = item.stored.header
        if header.index != end.index:
            return StoredMetadata(state, end, is_cut_off=True)
        if header.kind is Kind.COMMAND:
            state.apply(bytes(plain(item).body), header.index)
        end = Point(header.next_index, header.next_offset, header.term, header.timestamp_ms)
    return StoredMetadata(state, end, is_cut_off=False)


def adopted_topics(state: MetadataState, newer: Mapping[RaftGroupId, NodeId]) -> list[Topic]:
    """A topic for each Raft group that is ``newer`` than ``state``, on the worker that has it."""
    topics = []
    for group, worker in sorted(newer.items()):
        name = f"recovered-{group}"
        while state.has_topic(name):
            name += "-2"
        topics.append(Topic(name, 1, TopicConfig(), (PartitionInfo(0, group, (worker,)),)))
    return topics


def rebuilt_state(
    stored: StoredMetadata, adopted: list[Topic], identity: Identity, term: Term, now_ms: int
) -> StateSnapshot:
    """The state with which the log of the metadata begins again, in ``term``."""
    contents = metadata_snapshot.decode(stored.state.snapshot())
    index = Index(stored.end.index + _SKIPPED_INDEXES)
    lost = LostTime(stored.end.timestamp_ms or now_ms - 1, now_ms)
    next_group = max([contents.next_group, *(each.partitions[0].group + 1 for each in adopted)])
    contents = replace(
        contents,
        applied_index=index,
        next_group=next_group + SKIPPED_GROUPS,
        next_producer_id=lost.number_after(contents.next_producer_id),
        topics=tuple(sorted((*contents.topics, *adopted), key=lambda topic: topic.name)),
        # The partitions may have data of a level whose command is lost.
        level=max(identity.level, contents.level),
    )
    time_ms = max(stored.end.timestamp_ms, now_ms)
    return StateSnapshot(
        index,
        term,
        stored.end.offset,
        time_ms,
        Members((identity.node_id,)).encode(),
        metadata_snapshot.encode(contents),
        LogOrigin(Index(index + 1), stored.end.offset, term, time_ms, Offset(0)),
    )


def install(
    disk: Disk, directory: str, state: StateSnapshot, quarantine: Quarantine, why: str
) -> None:
    """Let the next open replace the log by ``state``. Its files are copied to ``quarantine``.

    Raises:
        StorageError, OSError: the log is unchanged, or the next open replaces it.
    """
    for name in filter(is_emptied, disk.list_directory(directory)):
        quarantine.copy(f"{directory}/{name}", 0, None, why)
    draft = f"{directory}/{DRAFT_NAME}"
    replace_file(disk, draft, encode_snapshot(state, directory), draft=f"{directory}/state.new")
    commit_install(disk, directory)
