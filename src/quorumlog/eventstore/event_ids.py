"""Creates the ids of events."""

import time
from random import Random
from uuid import UUID

from quorumlog._base.runtime.affinity import at_fork, notice_fork

# Not os.urandom: that lets other threads run, which can take longer than the append. And not the
# functions of the module random, because programs seed them.
_random = Random()
at_fork(after_in_child=_random.seed)


def new_event_id() -> UUID:
    """A UUID of version 7 (RFC 9562): the time in milliseconds, then 74 random bits.

    Ids of one time are close to each other in the index, which makes it smaller and faster than
    random ones would.
    """
    return UUID(bytes=new_record_id())


def new_record_id() -> bytes:
    """The bytes of a :func:`new_event_id`, in a third of the time."""
    notice_fork()  # otherwise the children of a fork could create the same ids
    bits = (time.time_ns() // 1_000_000) << 80 | _random.getrandbits(76)
    # The version is in bits 76 to 79, and the variant in bits 62 and 63.
    return (bits & ~(0x3 << 62) | 0x7 << 76 | 0x2 << 62).to_bytes(16)


def is_made_between(record_id: bytes, begin_ms: int, end_ms: int) -> bool:
    """Whether ``record_id`` begins with a time from ``begin_ms`` through ``end_ms``, as a new id
    of that period does."""
    return begin_ms <= int.from_bytes(record_id[:6]) <= end_ms
