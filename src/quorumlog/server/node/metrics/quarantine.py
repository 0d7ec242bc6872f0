"""Describes the quarantined files that a node cannot delete by itself, with the way out."""

from typing import TYPE_CHECKING

from quorumlog._base.quoting import command_line, shell_word, shell_words
from quorumlog.log.repair_command import key_flags
from quorumlog.log.segments.paths import QUARANTINE_INFIX, SEGMENT_SUFFIX
from quorumlog.replication.quarantine.folders import Source
from quorumlog.replication.quarantine.reconciler import Remains
from quorumlog.server.control.controller import Controller
from quorumlog.server.metadata.state import MetadataState
from quorumlog.types import METADATA_GROUP, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing


def kept_files(controller: Controller) -> list[tuple[str, str]]:
    """A description and an action for each folder, the largest first."""
    kept = [each for each in controller.quarantine.remains if each.reason]
    kept.sort(key=lambda each: -each.size_bytes)
    keys = controller.replica.log.keys if kept else None
    return [(_what(each, controller.metadata), _action(each, keys)) for each in kept]


def _what(remains: Remains, metadata: MetadataState) -> str:
    owner = _owner(remains.folder.group, metadata)
    return (
        f"{-(-remains.size_bytes // 1024):,} KiB of quarantined files{owner}, which may contain "
        f"erased records: {remains.reason}"
    )


def _owner(group: RaftGroupId | None, metadata: MetadataState) -> str:
    if group == METADATA_GROUP:
        return " of the metadata"
    partition = None if group is None else metadata.group(group)
    if partition is None:
        return ""
    return f" of {metadata.topic_of(partition.group).name}/{partition.partition}"


def _action(remains: Remains, keys: "KeyRing | None") -> str:
    path, source = remains.folder.path, remains.folder.source
    if source is Source.SEGMENTS:
        # The directory is that of the replica.
        files = f"{shell_word(path)}/*{SEGMENT_SUFFIX}{QUARANTINE_INFIX}*"
        return f"On its machine, copy them if you need them, and run `rm {files}`."
    delete = command_line("rm -r {}", path)
    if source is Source.REPAIR:
        # Backups recognize a repaired log by this folder.
        delete = f"rm {shell_word(path)}/*"
    if source is Source.JOURNAL or not remains.has_segments:
        return f"On its machine, copy them if you need them, and run `{delete}`."
    dump = shell_words(("quorumlog", "log", "dump", path, "--records", *key_flags(keys)))
    return f"On its machine, save what you need with `{dump}`, and run `{delete}`."
