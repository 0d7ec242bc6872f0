"""Tells from the files of a node that its cluster has no other node.

All durable batches of its replicas are then committed. The commit file says that too, but it may be
lost, and releases before 0.5 wrote none.
"""

import json
from contextlib import suppress
from typing import Final

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.durable_files import read_file
from quorumlog.errors import Corrupt, IndexOutOfRange
from quorumlog.log.format.batch import Kind
from quorumlog.log.replica.stored import stored_headers
from quorumlog.log.segments.disk_errors import IgnoredOSErrors
from quorumlog.log.segments.paths import parent_of
from quorumlog.log.state_snapshot import load_newest
from quorumlog.protocol.shared_directory import IDENTITY_NAME
from quorumlog.types import METADATA_GROUP, Index

_ANY_INDEX: Final = (1 << 64) - 1


def is_single_node(disk: Disk, groups_directory: str) -> bool:
    """Whether the node has formed its cluster alone, and the members of the metadata have never
    changed. Each node that joins becomes one. False if the files cannot be read."""
    metadata = f"{groups_directory}/{METADATA_GROUP}"
    unreadable = suppress(ValueError, LookupError, TypeError, Corrupt, IndexOutOfRange)
    with IgnoredOSErrors(), unreadable:
        identity = json.loads(read_file(disk, f"{parent_of(groups_directory)}/{IDENTITY_NAME}"))
        if [seat["node_id"] for seat in identity["voters"]] != [identity["node_id"]]:
            return False
        state = load_newest(disk, metadata, _ANY_INDEX).snapshot
        if state is not None and state.configuration:
            return False
        next_index = Index(1 if state is None else state.index + 1)
        for header in stored_headers(disk, metadata, next_index):
            if header.index != next_index or header.kind in (Kind.CONFIG, Kind.GAP):
                return False
            next_index = header.next_index
        return next_index > 1
    return False
