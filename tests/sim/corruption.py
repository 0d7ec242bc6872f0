"""Injects the loss of synced data, which replicas have to repair from other replicas.

Either a bit flips in a sealed segment, and the scrubber finds it. Or the directory of a group is
missing or empty when its node restarts, or is a copy from another node. Or the node's journal is
missing then.

This affects one node at a time, until all its replicas are repaired. So a majority of each group
always has the acknowledged data and can vote.
"""

import asyncio
import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from quorumlog.errors import Closed, Corrupt, LogFenced
from quorumlog.log.inspection.damage import Severity
from quorumlog.log.inspection.scrubber import Scrubber
from quorumlog.log.journal.anchor import JournalPaths
from quorumlog.log.segments.paths import parent_of
from quorumlog.log.segments.segment import DATA_START
from quorumlog.metadata.state import MetadataState
from quorumlog.ports import Clock, Executor
from quorumlog.replication.catch_up.replica_removal import is_removed
from quorumlog.replication.catch_up.resync import (
    MARKER_NAME,
    MAX_QUARANTINED,
    has_replica,
)
from quorumlog.replication.group_list import GroupList, groups_in
from quorumlog.replication.host import GroupHost
from sim.disk import SimDisk
from sim.disk_model import Inode
from sim.trace import Trace

_SCRUB_PAUSE_S: Final = 0.3
_FAST: Final = 1 << 40

_JOURNAL_SHARE: Final = 0.3
"""The share of faults that remove the journal, on a node that has one."""

_LOSS_SHARE: Final = 0.3
"""The share of the other faults that remove the directory of a group. The rest flip a bit."""

_EMPTIED_SHARE: Final = 0.3
"""The share of removed directories that are replaced by an empty one."""

_COPIED_SHARE: Final = 0.3
"""The share of removed directories that are replaced by a copy from another node, if one has the
group."""


class Machine(Protocol):
    """The part of a simulated node that is needed here."""

    disk: SimDisk
    was_corrupted: bool
    had_bit_flip: bool
    host: GroupHost | None
    removed: bool

    @property
    def node_id(self) -> str: ...

    @property
    def up(self) -> bool: ...

    @property
    def ready(self) -> bool: ...

    @property
    def metadata(self) -> MetadataState: ...

    def crash(self, *, power: bool) -> None: ...


@dataclass(frozen=True, slots=True)
class _Flip:
    path: str
    inode: Inode
    position: int
    flipped: bytes


class Corruption:
    def __init__(
        self,
        nodes: Sequence[Machine],
        directory: str,
        rng: random.Random,
        loss_rng: random.Random,
        trace: Trace,
    ) -> None:
        """``loss_rng`` decides which faults remove a directory."""
        self._nodes = nodes
        self._directory = directory
        self._rng = rng
        self._loss_rng = loss_rng
        self._trace = trace
        self._victim: Machine | None = None
        self._flips: list[_Flip] = []
        self._count = 0

    def inject(self) -> None:
        """Corrupt the data of a random node, unless another one is still being repaired."""
        if not self.is_repaired() or self._count == MAX_QUARANTINED:
            return
        victim = self._rng.choice([node for node in self._nodes if not node.removed])
        has_journal = victim.disk.exists(JournalPaths(self._directory).journal)
        if has_journal and self._loss_rng.random() < _JOURNAL_SHARE:
            self._lose_journal(victim)
            return
        if self._loss_rng.random() < _LOSS_SHARE:
            self._lose_group(victim)
            return
        segments = self._sealed_segments(victim.disk)
        if not segments:
            return
        self._count += 1
        self._victim = victim
        victim.was_corrupted = victim.had_bit_flip = True
        path, end = self._rng.choice(segments)
        position = self._rng.randrange(DATA_START, end)
        self._trace.add(f"bit flip on {victim.node_id}: {path} at byte {position}")
        victim.disk.flip_bit(path, position, self._rng.randrange(8))
        inode = victim.disk.inode(path)
        self._flips = [_Flip(path, inode, position, bytes(inode.data[position : position + 1]))]

    def _lose_journal(self, victim: Machine) -> None:
        """Kill the node, and remove its journal before it restarts."""
        self._count += 1
        self._victim = victim
        victim.was_corrupted = True
        self._flips = []
        if victim.up:
            victim.crash(power=False)
        journal = JournalPaths(self._directory).journal
        # The process may have removed it in its last moment.
        if victim.disk.exists(journal):
            self._trace.add(f"{victim.node_id} loses its journal")
            victim.disk.remove_directory(journal)
            victim.disk.sync_directory(parent_of(journal))

    def _lose_group(self, victim: Machine) -> None:
        """Kill the node, and remove the directory of one of its groups before it restarts."""
        disk = victim.disk
        groups = groups_in(disk, self._directory)
        if not groups:
            return
        self._count += 1
        self._victim = victim
        victim.was_corrupted = True
        self._flips = []
        group = self._loss_rng.choice(groups)
        if victim.up:
            victim.crash(power=False)
        self._trace.add(f"{victim.node_id} loses the directory of group {group}")
        disk.remove_directory(f"{self._directory}/{group}")
        share = self._loss_rng.random()
        path = f"{self._directory}/{group}"
        if share < _EMPTIED_SHARE:
            disk.make_directory(path)
        elif share >= 1 - _COPIED_SHARE:
            others = [node for node in self._nodes if node is not victim and node.up]
            source = next((node for node in others if has_replica(node.disk, path)), None)
            if source is not None:
                self._trace.add(f"and gets a copy of the directory of {source.node_id}")
                copy_directory(source.disk, path, disk, path)
        disk.sync_directory(self._directory)

    def is_repaired(self) -> bool:
        """Whether no flipped bit is left, and the node has complete replicas of all its groups."""
        victim = self._victim
        if victim is None or victim.removed:
            return True
        host = victim.host
        if not victim.ready or host is None:
            return False
        disk = victim.disk
        remaining = [flip for flip in self._flips if self._exists(disk, flip)]
        listed = GroupList(disk, self._directory).groups()
        lost = [each for each in listed if not has_replica(disk, f"{self._directory}/{each}")]
        recovering = [
            name
            for name in disk.list_directory(self._directory)
            if disk.exists(f"{self._directory}/{name}/{MARKER_NAME}")
            and name.isdecimal()
            and not is_removed(disk, f"{self._directory}/{name}")
        ]
        failed = [each for each in host.replicas.values() if each.failure is not None]
        held = victim.metadata.groups_of(victim.node_id)
        # At the start of a resync, a replica is closed before anything is written to its disk.
        closed = [each for _, each in held if each.group not in host.replicas]
        return not (remaining or lost or recovering or failed or closed)

    def _exists(self, disk: SimDisk, flip: _Flip) -> bool:
        """The file can outlast the bit: recovery cuts off the unused end of the last segment."""
        return (
            disk.exists(flip.path)
            and disk.inode(flip.path) is flip.inode
            and flip.inode.data.startswith(flip.flipped, flip.position)
        )

    def _sealed_segments(self, disk: SimDisk) -> list[tuple[str, int]]:
        """The paths and sizes of all sealed segments that are completely synced."""
        if not disk.exists(self._directory):
            return []
        segments = []
        for group in disk.list_directory(self._directory):
            if not group.isdecimal():
                continue
            directory = f"{self._directory}/{group}"
            logs = [name for name in disk.list_directory(directory) if name.endswith(".log")]
            # The scrubber does not check the last one.
            for name in logs[:-1]:
                path = f"{directory}/{name}"
                inode = disk.inode(path)
                if not (inode.overwrites or inode.lost) and len(inode.data) > DATA_START:
                    segments.append((path, len(inode.data)))
        return segments


def copy_directory(source: SimDisk, path: str, target: SimDisk, to: str) -> None:
    """Copy a directory durably, with everything in it."""
    target.make_directory(to)
    for name in source.list_directory(path):
        try:
            content = source.content(f"{path}/{name}")
        except IsADirectoryError:
            copy_directory(source, f"{path}/{name}", target, f"{to}/{name}")
            continue
        file = target.open(f"{to}/{name}", create=True)
        file.write_at(0, [content])
        file.sync()
        file.close()
    target.sync_directory(to)


class _NeverStop:
    def is_set(self) -> bool:
        return False

    def wait(self, timeout: float | None = None) -> bool:
        return False


async def scrub_forever(host: GroupHost, disk: SimDisk, clock: Clock, executor: Executor) -> None:
    """Scrub all replicas in virtual time, as ``quorumlog.node.scrubbing`` does in a thread."""
    while True:
        await asyncio.sleep(_SCRUB_PAUSE_S)
        for group in sorted(host.replicas):
            replica = host.replicas.get(group)
            if replica is None or replica.failure is not None:
                continue
            scrubber = Scrubber(
                replica.log,
                disk,
                clock,
                _NeverStop(),
                bytes_s=_FAST,
                on_finding=lambda finding: None,
            )
            try:
                while (checked := await executor.run(scrubber.check_next)) is not None:
                    lost = [each for each in checked.findings if each.severity is Severity.DAMAGE]
                    if lost and host.replicas.get(group) is replica:
                        worst = lost[0]
                        host.report_damage(
                            group, Corrupt(worst.file, worst.position, worst.expected, worst.found)
                        )
                        break
            except (Closed, LogFenced):
                continue
