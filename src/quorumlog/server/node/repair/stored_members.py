"""Reads the members of a Raft group from the files of a replica, which may be damaged."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from quorumlog._base.ports import Disk
from quorumlog.errors import KeyMissing, ProtocolError, UnusableDirectory
from quorumlog.log.format.batch import Batch, Kind
from quorumlog.log.inspection.dump import DumpedBatch, dump
from quorumlog.log.segments.key_ring import KeyRing
from quorumlog.log.state_snapshot import StateSnapshot, load_newest
from quorumlog.protocol.workers import machine_of
from quorumlog.replication.core.members import Members
from quorumlog.replication.group_list import groups_in
from quorumlog.types import METADATA_GROUP, NodeId

ANY_INDEX: Final = (1 << 64) - 1


class StoredMembers(NamedTuple):
    """The members of a Raft group as of the batch ``last_index``."""

    members: Members
    last_index: int


def stored_members(disk: Disk, directory: str, keys: KeyRing | None) -> StoredMembers | None:
    """The newest configuration that can be read, or None. Raises KeyMissing."""
    state = newest_state(disk, directory)
    newest = None
    with suppress(ProtocolError):
        if state is not None and state.configuration:
            newest = StoredMembers(Members.decode(state.configuration), state.index)
    for item in intact_batches(disk, directory, keys, after=0 if state is None else state.index):
        if item.stored.header.kind is Kind.CONFIG:
            newest = StoredMembers(Members.decode(plain(item).body), item.stored.header.index)
    return newest


def has_other_voters(disk: Disk, groups: str, keys: KeyRing | None, node_id: NodeId) -> bool:
    """Whether other machines vote on the metadata in the directory ``groups``. If none of its
    configurations is left, the partitions tell whether there are other machines."""
    metadata = stored_members(disk, f"{groups}/{METADATA_GROUP}", keys)
    partitions = (
        stored_members(disk, f"{groups}/{group}", keys) for group in groups_in(disk, groups)
    )
    known = [metadata] if metadata is not None else filter(None, partitions)
    voters = (node for each in known for node in each.members.voting)
    return any(machine_of(node) != machine_of(node_id) for node in voters)


def newest_state(disk: Disk, directory: str) -> StateSnapshot | None:
    return load_newest(disk, directory, ANY_INDEX).snapshot


def intact_batches(
    disk: Disk, directory: str, keys: KeyRing | None, *, after: int
) -> Iterator[DumpedBatch]:
    """The batches after the index ``after``, without those that are damaged."""
    with suppress(UnusableDirectory):  # the log is missing
        for item in dump(disk, directory, ring=keys):
            if isinstance(item, DumpedBatch) and item.stored.header.index > after:
                yield item


def plain(item: DumpedBatch) -> Batch:
    """Raises KeyMissing if the batch cannot be decrypted."""
    if item.plain is None:
        raise KeyMissing(f"{item.hidden}. Give the key file of the node with --keys")
    return item.plain
