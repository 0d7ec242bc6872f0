"""Known bugs of snapshots and of deletion, which the simulator must find."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any, Final

from quorumlog.log import state_snapshot
from quorumlog.log.format.batch import BatchHeader, Draft, Kind
from quorumlog.log.log import Log
from quorumlog.protocol.topic_id import ANY_TOPIC, TopicId
from quorumlog.replication.saved_state import StateSaver
from quorumlog.replication.state_machine import WHOLE_LOG, LogStart
from quorumlog.replication.trimmer import Trimmer
from quorumlog.server.broker.roles.admin import AdminBroker
from quorumlog.server.partition.client_state import EMPTY
from quorumlog.server.partition.client_state_commands import RaiseFence
from quorumlog.server.partition.leader import ClientStateHandler
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.producers import ProducerTable
from quorumlog.server.partition.start_command import StartCommand
from sim.mutant import Mutant
from sim.swarm import LONG_MEMORY_S, Swarm

# -- snapshots -----------------------------------------------------------------------------------


def _state_has_uncommitted_batches(appended: Any) -> Any:
    def mutant(self: PartitionMachine, header: BatchHeader) -> None:
        appended(self, header)
        self.producers.applied(header)

    return mutant


def _snapshot_index_too_high(take: Any) -> Any:
    def mutant(self: StateSaver, header: BatchHeader) -> Any:
        return replace(take(self, header), index=header.next_index)

    return mutant


def _snapshot_not_synced(replace_file: Any) -> Any:
    def mutant(disk: Any, path: str, encoded: bytes, *, draft: str) -> None:
        def create(name: str) -> Any:
            file = disk.open(name, create=True)
            file.truncate(0)
            return SimpleNamespace(write_at=file.write_at, sync=lambda: None, close=file.close)

        replace_file(disk, path, encoded, draft=draft, create=create)

    return mutant


def _corrupted_snapshot(replace_file: Any) -> Any:
    def mutant(disk: Any, path: str, encoded: bytes, *, draft: str) -> None:
        replace_file(disk, path, encoded[:-1] + bytes((encoded[-1] ^ 1,)), draft=draft)

    return mutant


def _snapshot_not_checked(checksum: Any) -> Any:
    return lambda data: 0


# -- deletion ------------------------------------------------------------------------------------


def _start_moved_before_commit(start_draft: Any) -> Any:
    def mutant(self: PartitionMachine, offset: int, free_index: int) -> Any:
        draft = start_draft(self, offset, free_index)
        command = StartCommand.decode(draft.body)
        self._start = LogStart(command.start_offset, command.free_index)
        return draft

    return mutant


def _trimmed(drawn: Swarm) -> Swarm:
    return replace(drawn, trims=True)


def _deletes_beyond_watermark(delete_before: Any) -> Any:
    async def mutant(
        self: AdminBroker, topic: str, partition: int, offset: int, topic_id: TopicId = ANY_TOPIC
    ) -> int:
        led = self.led(topic, partition, topic_id)
        await led.append(led.machine.start_draft(offset, 0))
        return led.replica.log.start_offset

    return mutant


def _client_state_lost(start_draft: Any) -> Any:
    def mutant(self: PartitionMachine, offset: int, free_index: int) -> Any:
        command = StartCommand.decode(start_draft(self, offset, free_index).body)
        return Draft.of(replace(command, client_state=EMPTY).encode(), kind=Kind.COMMAND)

    return mutant


def _fencing_token_not_stored(applied_to: Any) -> Any:
    return lambda self, client_state: client_state


def _tokens_not_compared(admit: Any) -> Any:
    return lambda self, led, token: None


def _start_not_clamped(move_start: Any) -> Any:
    def mutant(self: PartitionMachine, header: Any, command: StartCommand) -> None:
        self._start = LogStart(command.start_offset, command.free_index)
        self.producers.forget_before(command.remembered_from, command.forgotten_through)
        self.producers.remember(command.producers)

    return mutant


def _start_not_restored(restore: Any) -> Any:
    def mutant(self: PartitionMachine, snapshot: bytes) -> None:
        restore(self, snapshot)
        self._start = WHOLE_LOG

    return mutant


def _producers_not_pruned(forget_before: Any) -> Any:
    def mutant(self: ProducerTable, offset: int, forgotten_through: int) -> None:
        self.forgotten_through = max(self.forgotten_through, forgotten_through)

    return mutant


def _producers_not_rebuilt(remember: Any) -> Any:
    return lambda self, entries: None


def _producers_forgotten_with_records(recent_before: Any) -> Any:
    return lambda self, offset, memory: {}


def _forgetful(drawn: Swarm) -> Swarm:
    """Producers are forgotten with their records, also if a leader's clock was ahead."""
    return replace(drawn, producer_memory_s=-LONG_MEMORY_S)


def _forgotten_treated_as_new(check: Any) -> Any:
    def mutant(self: ProducerTable, *arguments: int) -> Any:
        self.forgotten_through, kept = 0, self.forgotten_through
        try:
            return check(self, *arguments)
        finally:
            self.forgotten_through = kept

    return mutant


def _with_many_producers(drawn: Swarm) -> Swarm:
    """Use many producers with few records, which are deleted while some producers still wait for
    acknowledgements."""
    return replace(
        drawn,
        moves=False,
        churns=False,
        replaces=False,
        partitions=1,
        retention_records=2,
        producers=8,
        records_per_producer=6,
        burst=2,
        batch_bytes=1,
        consumers=1,
        faults=("pause", "isolate", "kill", "reset"),
        fault_interval_s=0.15,
        fault_duration_s=5.0,
    )


def _with_many_forgotten_producers(drawn: Swarm) -> Swarm:
    return _forgetful(_with_many_producers(drawn))


def _with_many_remembered_producers(drawn: Swarm) -> Swarm:
    return replace(_with_many_producers(drawn), producer_memory_s=LONG_MEMORY_S)


def _with_rebuilt_producers(drawn: Swarm) -> Swarm:
    """Replicas lose their first segments, and restart without a saved state."""
    return replace(
        _with_many_remembered_producers(drawn),
        faults=("kill",),
        segment_bytes=1024,
        state_interval_bytes=1 << 26,
    )


def _files_deleted_too_early(remove_deleted: Any) -> Any:
    def mutant(self: Log, through_index: int | None = None) -> int:
        removed: int = remove_deleted(self)
        return removed

    return mutant


def _start_not_applied(apply: Any) -> Any:
    def mutant(self: Trimmer) -> None:
        """Followers do not delete records."""

    return mutant


STATE_MUTANTS: Final = (
    Mutant(
        "uncommitted batches in the state",
        PartitionMachine,
        "appended",
        _state_has_uncommitted_batches,
        10,
    ),
    Mutant("snapshot with a later index", StateSaver, "_take", _snapshot_index_too_high, 20),
    Mutant(
        "snapshot renamed before it is synced",
        state_snapshot,
        "replace_file",
        _snapshot_not_synced,
        100,
    ),
    Mutant(
        "damaged snapshot restored",
        state_snapshot,
        "crc32c",
        _snapshot_not_checked,
        50,
        also=Mutant("", state_snapshot, "replace_file", _corrupted_snapshot, 0),
    ),
    Mutant(
        "start moved before the commit",
        PartitionMachine,
        "start_draft",
        _start_moved_before_commit,
        10,
    ),
    Mutant("start not moved after the commit", Trimmer, "apply_log_start", _start_not_applied, 10),
    Mutant(
        "uncommitted records deleted",
        AdminBroker,
        "delete_before",
        _deletes_beyond_watermark,
        10,
        shape=_trimmed,
    ),
    Mutant(
        "start of a command not checked",
        PartitionMachine,
        "_move_start",
        _start_not_clamped,
        10,
        shape=_trimmed,
        also=Mutant("", AdminBroker, "delete_before", _deletes_beyond_watermark, 0),
    ),
    Mutant(
        "client state lost by a deletion",
        PartitionMachine,
        "start_draft",
        _client_state_lost,
        30,
    ),
    Mutant("fencing token not stored", RaiseFence, "applied_to", _fencing_token_not_stored, 30),
    Mutant("fencing tokens not compared", ClientStateHandler, "admit", _tokens_not_compared, 30),
    Mutant("start not in the snapshot", PartitionMachine, "restore", _start_not_restored, 40),
    Mutant(
        "producers of deleted records kept",
        ProducerTable,
        "forget_before",
        _producers_not_pruned,
        60,
        shape=_forgetful,
    ),
    Mutant(
        "producers forgotten with their records",
        ProducerTable,
        "recent_before",
        _producers_forgotten_with_records,
        60,
        shape=_with_many_remembered_producers,
    ),
    Mutant(
        "remembered producers lost in a restart",
        ProducerTable,
        "remember",
        _producers_not_rebuilt,
        60,
        shape=_with_rebuilt_producers,
    ),
    Mutant(
        "forgotten producers treated as new",
        ProducerTable,
        "check",
        _forgotten_treated_as_new,
        60,
        shape=_with_many_forgotten_producers,
    ),
    Mutant(
        "files deleted before they are released",
        Log,
        "remove_deleted",
        _files_deleted_too_early,
        60,
    ),
)
