"""Describes records that a backup, a restore or an import does not have."""

from quorumlog._dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class LeftOut:
    """The records ``[start_offset, end_offset)`` of a partition, which a result does not have.

    Attributes:
        partition: ``TOPIC/NUMBER``. If that is not known, its Raft group or its directory.
        reason: continues a sentence that begins with the offsets.
    """

    partition: str
    start_offset: int
    end_offset: int
    reason: str

    def __str__(self) -> str:
        return f"{self.partition}: offsets [{self.start_offset}, {self.end_offset}) {self.reason}"
