"""The limits of Kafka's transactions. A partition's are in ``partition/transaction_values.py``."""

from typing import Final

from quorumlog.protocol.table_limits import MAX_TABLE_BYTES

MAX_ID_BYTES: Final = 1000
"""A transactional id is a part of a key."""
MAX_TIMEOUT_MS: Final = 86_400_000
ID_EXPIRY_MS: Final = 7 * 86_400_000
"""An id is forgotten after this time without a transaction, as in Kafka."""
MAX_EPOCH: Final = 2**15 - 2
"""The last epoch that a producer gets. One more fits into Kafka's field, and fences that one."""

MAX_PARTITIONS: Final = 10_000
MAX_GROUPS: Final = 100
MAX_GROUP_ID_BYTES: Final = 64 * 1024
"""These three apply to one transaction, the last one to the ids of all its groups together."""

MAX_UNFINISHED: Final = 20_000
"""The transactions that are open or not delivered yet. A new leader loads them in one step."""
MAX_UNDELIVERED_PER_ID: Final = 8
"""So a producer that keeps aborting while a partition is down does not use up the room of all."""
ROOM_FOR_NEW_IDS_BYTES: Final = MAX_TABLE_BYTES * 3 // 4
"""No id is added to a fuller table, so that the present ones can still open transactions."""
PACK_ABOVE_BYTES: Final = ROOM_FOR_NEW_IDS_BYTES // 2
PACK_AFTER_MS: Final = 60_000
"""In a table above that size, the oldest ids are packed if they have been idle for this time."""

MAX_PENDING_BYTES: Final = 16 * 1024 * 1024
"""Of the offsets that open transactions have in one consumer group."""
MAX_PENDING_BYTES_PER_PARTITION: Final = 1024 * 1024
"""The same for one partition. A commit may write all these again, and they must fit into a batch.
"""
