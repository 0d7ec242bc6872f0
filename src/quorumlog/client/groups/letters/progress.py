"""What the commits of a member store of the redriven records of a partition."""

import asyncio
from collections.abc import Iterable

from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_letters import redrive_in


class Progress:
    """How far a member is with one key ``redriven/``.

    Attributes:
        stored: the value that the table has. None: the key is deleted.
        undelivered: the offsets that are neither passed to the runner nor skipped.
        deliveries: by offset. Each gets True when its record is finished.
    """

    def __init__(self, key: str, value: bytes) -> None:
        self.key = key
        self.stored: bytes | None = value
        self.redrive = redrive_in(value)
        self.undelivered = set(self.redrive.offsets)
        self.deliveries: dict[int, asyncio.Future[bool]] = {}

    def note_stored(self, value: bytes | None) -> None:
        self.stored = value

    def note_delivery(self, offset: int, delivery: "asyncio.Future[bool]") -> None:
        self.undelivered.discard(offset)
        self.deliveries[offset] = delivery

    def skip(self, offsets: Iterable[int]) -> None:
        """These dead letters have ended, or they or their events are deleted."""
        self.undelivered -= set(offsets)

    def value(self) -> bytes | None:
        """What a commit at this moment stores."""
        unfinished = {
            at for at, each in self.deliveries.items() if not (each.done() and each.result())
        }
        offsets = sorted(unfinished | self.undelivered)
        return keys.encode(self.redrive._replace(offsets=offsets)) if offsets else None

    def write(self, transaction: AsyncTransaction[bytes], value: bytes | None) -> None:
        if value is None:
            transaction.delete(self.key)
        else:
            transaction.put(self.key, value)
