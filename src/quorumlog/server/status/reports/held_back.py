"""What the leader of a partition reports about the transaction that holds its readers back.

Readers stop at the first record of the oldest open transaction of Kafka. The
records from there on are no lag of any consumer, so only this report shows that they wait.
"""

from typing import NamedTuple

from quorumlog.types import RaftGroupId


class HeldBack(NamedTuple):
    """The oldest open transaction in the partition with the Raft group ``group``.

    Attributes:
        began_ms: when its first batch was appended.
        waiting_records: the records from that batch on, also those of other producers.
        producer_id, after_revision: the coordinator finds the transactional id by these.
    """

    group: RaftGroupId
    began_ms: int
    waiting_records: int
    producer_id: int
    after_revision: int
