"""Calculates the expected state of a group at every index from its committed batches."""

from quorumlog.replication.state_machine import StateMachine
from quorumlog.server.metadata.machine import MetadataMachine
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.types import METADATA_GROUP
from sim.history import GroupHistory


class ExpectedStates:
    """Snapshots by group and index. They are calculated when they are first needed."""

    def __init__(self) -> None:
        self._machines: dict[int, StateMachine] = {}
        self._snapshots: dict[int, list[bytes]] = {}

    def restore(self, group: int, index: int, snapshot: bytes) -> None:
        """Let the state of ``group`` begin with the snapshot after the batch ``index``."""
        machine = self._machines[group] = _new_machine(group)
        empty = machine.snapshot()
        machine.restore(snapshot)
        self._snapshots[group] = [*[empty] * index, machine.snapshot()]

    def at(self, history: GroupHistory, index: int) -> bytes:
        """Return the snapshot after the batch ``index``, which must be committed."""
        group = history.group
        if group not in self._machines:
            self._machines[group] = _new_machine(group)
            self._snapshots[group] = [self._machines[group].snapshot()]
        snapshots = self._snapshots[group]
        for batch in history.committed[len(snapshots) - 1 : index]:
            self._machines[group].apply(batch)
            snapshots.append(self._machines[group].snapshot())
        return snapshots[index]


def _new_machine(group: int) -> StateMachine:
    if group == METADATA_GROUP:
        return MetadataMachine(MetadataState(), "", lambda: None)
    return PartitionMachine()
