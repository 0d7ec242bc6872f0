"""The metrics of corruption and repairs, and the texts with which the status explains them.

It also describes the quarantined files that a node cannot delete by itself, with the way out.
"""

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

from quorumlog._base.quoting import command_line, shell_word, shell_words
from quorumlog._base.runtime.metrics import Samples
from quorumlog.log.repair_command import key_flags
from quorumlog.log.segments.paths import QUARANTINE_INFIX, SEGMENT_SUFFIX
from quorumlog.replication.host import GroupHost
from quorumlog.replication.quarantine.folders import Source
from quorumlog.replication.quarantine.reconciler import Remains
from quorumlog.replication.repair.damage import BUCKET, CHECKSUM, MEMORY, NO_COPY, Repair, describe
from quorumlog.server.control.controller import Controller
from quorumlog.server.metadata.state import MetadataState, names_of
from quorumlog.server.node.metrics import families as f
from quorumlog.server.status.damage import name_of
from quorumlog.types import METADATA_GROUP, NodeId, RaftGroupId

_SHOWN_MS: Final = 3_600_000
"""The status shows a repair for as long as the alert fires."""

_SOURCES: Final = {MEMORY: "its memory", BUCKET: "object storage", CHECKSUM: "its checksum"}

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing


class DamageMetrics:
    """Reads what the repairs of one node know. All calls are quick."""

    def __init__(self, host: GroupHost, metadata: MetadataState) -> None:
        self._host = host
        self._metadata = metadata

    def add(self, samples: Samples) -> None:
        host, repairs = self._host, self._host.repairs
        damaged = (each for found in repairs.damage().values() for each in found)
        samples.set(f.CORRUPTIONS, host.counts.corruptions)
        samples.set(f.DAMAGED_ONLY_COPIES, len(host.damaged_only_copies()))
        samples.set(f.DAMAGED_BATCHES, sum(max(len(each.indexes), 1) for each in damaged))
        samples.set(f.REPAIRED_BATCHES, repairs.counts.batches)
        samples.set(f.REPAIRED_BYTES, repairs.counts.size_bytes)
        samples.set(f.UNREADABLE_REPLICAS, len(repairs.unreadable()))

    def only_copies(self) -> dict[str, str]:
        """The way out for each damaged only copy, by the name of the partition."""
        host = self._host
        return {
            name_of(self._metadata, group): host.repairs.way_out(host.replicas[group])
            for group in host.damaged_only_copies()
        }

    def unreadable(self) -> dict[str, str]:
        """The errors that no repair helps, by the name of the partition."""
        errors = self._host.repairs.unreadable()
        return {name_of(self._metadata, group): error for group, error in errors.items()}

    def recent_repairs(self) -> list[str]:
        """What the node has done in the last hour, the newest first. Each follows its name."""
        since_ms = self._host.clock.wall_ms() - _SHOWN_MS
        repairs = reversed(self._host.repairs.recent)
        return [self._describe(each) for each in repairs if each.time_ms >= since_ms]

    def _describe(self, repair: Repair) -> str:
        what = "the header of a segment"
        if repair.offsets:
            what = describe(range(0), repair.offsets)
        elif repair.batches:
            what = f"a batch without records before offset {repair.offsets.start}"
        what += f" of {name_of(self._metadata, repair.group)}"
        at = datetime.fromtimestamp(repair.time_ms // 1000, UTC).isoformat()
        sources = " and ".join(
            _SOURCES.get(source) or names_of(self._metadata, [NodeId(source)])
            for source in repair.sources
            if source != NO_COPY
        )
        if NO_COPY not in repair.sources:
            return f"has repaired {what}{f' from {sources}' if sources else ''} at {at}"
        if sources:
            return f"has repaired some of {what} from {sources} at {at}, and given up the rest"
        return f"has given up {what} at {at}, because no copy was left"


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
