"""The command that ends a transaction of Kafka in one partition: the body of a COMMAND batch.

It has an index, but no offset (docs/design/transactions.md).

======  ====  ============  ====================================================================
offset  size  field         meaning (little-endian)
======  ====  ============  ====================================================================
0       4     magic         ``QLE``, 1
4       8     producer_id
12      4     epoch         batches of the producer with a lower epoch are refused from here on
16      1     outcome       see :class:`Outcome`
17      8     revision      of the coordinator's table, at which the outcome was decided
25      8     first_offset  of the transaction that it ends; 2^64 - 1 if it ends none
======  ====  ============  ====================================================================

The leader of the partition decides whether the command ends a transaction, and says so in
``first_offset``. So a reader of the log needs no other state: the transaction consists of the
producer's batches from ``first_offset`` up to the ``base_offset`` of the command.
"""

import struct
from enum import IntEnum
from typing import Final, NamedTuple

from quorumlog.errors import ProtocolError
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.types import Buffer

_MAGIC: Final = b"QLE\x01"
_BODY: Final = struct.Struct("<4sQIBQQ")
_NO_OFFSET: Final = 2**64 - 1


class Outcome(IntEnum):
    """What became of a transaction."""

    ELSEWHERE = 0
    """It did not concern this partition. The leader notes it before the producer's next one."""
    COMMIT = 1
    ABORT = 2


class TransactionEnd(NamedTuple):
    """The fields are those of the table above. A coordinator leaves ``first_offset`` out."""

    producer_id: int
    epoch: int
    outcome: Outcome
    revision: int
    first_offset: int | None = None

    def encode(self) -> bytes:
        first_offset = _NO_OFFSET if self.first_offset is None else self.first_offset
        return _BODY.pack(
            _MAGIC, self.producer_id, self.epoch, self.outcome, self.revision, first_offset
        )

    def draft(self) -> Draft:
        return Draft.of(self.encode(), kind=Kind.COMMAND)

    @staticmethod
    def decode(body: Buffer) -> "TransactionEnd":
        """Raises ProtocolError unless ``encode`` of this release produced ``body``."""
        if len(body) == _BODY.size:
            magic, producer_id, epoch, outcome, revision, first_offset = _BODY.unpack(body)
            if magic == _MAGIC and outcome <= Outcome.ABORT:
                if first_offset == _NO_OFFSET:
                    return TransactionEnd(producer_id, epoch, Outcome(outcome), revision)
                if outcome != Outcome.ELSEWHERE:
                    return TransactionEnd(
                        producer_id, epoch, Outcome(outcome), revision, first_offset
                    )
        raise ProtocolError(
            f"this release does not know the end of a transaction {bytes(body[:4])!r}, "
            f"{len(body)} bytes"
        )


def is_transaction_end(body: Buffer) -> bool:
    """Whether the body of a partition's command is the end of a transaction, of any version."""
    return bytes(body[:3]) == _MAGIC[:3]
