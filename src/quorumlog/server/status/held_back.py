"""Finds the transaction of Kafka that holds back the readers of a replica on this node."""

from quorumlog.replication.replica import Replica
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.uploaded import count_offsets, stable_offset_of
from quorumlog.server.status.reports.held_back import HeldBack


def held_back_in(replica: Replica) -> HeldBack | None:
    """None: ``replica`` has no open transaction, or is not that of a partition."""
    machine = replica.state_machine
    if not isinstance(machine, PartitionMachine) or machine.transactions.first_open_offset is None:
        return None
    oldest = machine.transactions.open[0]
    waiting = range(stable_offset_of(replica), replica.high_watermark.value)
    waiting_records = count_offsets(replica, waiting)
    return HeldBack(
        replica.group, oldest.began_ms, waiting_records, oldest.producer_id, oldest.after_revision
    )
