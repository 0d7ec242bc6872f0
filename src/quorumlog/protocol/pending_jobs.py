"""The state of a record that a queue has taken from its topic and not finished.

A queue stores these states in its table. The value of a key ``pending`` is a *chunk*: it has the
states among 64 consecutive offsets, each as follows:

======  ====  ==========  ==================================================================
offset  size  field       meaning (little-endian)
======  ====  ==========  ==================================================================
0       1     place       the offset, modulo 64
1       1     flags       1: ``due_ms`` is by the wall clock; 2: its last consumer was lost
2       2     attempts    deliveries so far
4       4     size_bytes  of the record
8       4     key_hash    CRC-32C of its key, with the lowest bit set; 0: it has no key
12      8     holder      the token of the queue consumer that has it; 0: none
20      8     sequence    of the request with which that consumer got it
28      8     due_ms      it is not delivered before this time of the table's clock
======  ====  ==========  ==================================================================

A consumer is *lost* if its lease ends while it holds the record. Its *token* is a number that
identifies it. The *table's clock* is the one by which the table also ends leases. The *number* of a
chunk is its first offset divided by 64, and a ``Source`` is the partition that has the record.
"""

import struct
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import starmap
from typing import Final, NamedTuple

from quorumlog.protocol.group_keys import Source

CHUNK: Final = 64
IS_SCHEDULED: Final = 1
WAS_LOST: Final = 2
MAX_ATTEMPTS: Final = 10_000

State = tuple[int, int, int, int, int, int, int, int]
"""The fields in their stored order. It is much faster to make than a :class:`Pending`. The
following constants are indexes into it."""
PLACE: Final = 0
FLAGS: Final = 1
ATTEMPTS: Final = 2
KEY_HASH: Final = 4
HOLDER: Final = 5
DUE_MS: Final = 7

_STATE: Final = struct.Struct("<BBHIIQQQ")
STATE_BYTES: Final = _STATE.size


class Content(NamedTuple):
    """The data of a pending record. ``encoded`` is its protobuf message. It has a ``version`` only
    if its topic has a key index."""

    encoded: bytes
    timestamp_ms: int
    version: int | None = None


@dataclass(slots=True, eq=False)
class Pending:
    """An unfinished record, with the fields of the table above. ``content`` is only in memory, and
    None if it has to be read from the topic."""

    source: Source
    offset: int
    flags: int
    attempts: int
    size_bytes: int
    key_hash: int
    holder: int = 0
    sequence: int = 0
    due_ms: int = 0
    content: Content | None = None


def state_of(record: Pending) -> State:
    return (
        record.offset % CHUNK,
        record.flags,
        record.attempts,
        record.size_bytes,
        record.key_hash,
        record.holder,
        record.sequence,
        record.due_ms,
    )


def encode_chunk(records: Iterable[Pending]) -> bytes:
    return encode_states(map(state_of, records))


def encode_states(states: Iterable[State]) -> bytes:
    return b"".join(starmap(_STATE.pack, states))


def encode_state(state: State) -> bytes:
    return _STATE.pack(*state)


def states_in(value: bytes) -> list[State]:
    """One state for each place, in any order. Nothing if ``value`` does not have this form."""
    if len(value) == STATE_BYTES and value[PLACE] < CHUNK:
        return [_STATE.unpack(value)]  # scattered records have a key each
    if len(value) % STATE_BYTES:
        return []
    states = list(_STATE.iter_unpack(value))
    places = value[PLACE::STATE_BYTES]
    if len(set(places)) < len(places) or max(places, default=0) >= CHUNK:
        return list({state[PLACE]: state for state in states if state[PLACE] < CHUNK}.values())
    return states


def record_of(source: Source, chunk: int, state: State) -> Pending:
    place, flags, attempts, size_bytes, key_hash, holder, sequence, due_ms = state
    offset = chunk * CHUNK + place
    attempts = min(attempts, MAX_ATTEMPTS)
    return Pending(source, offset, flags, attempts, size_bytes, key_hash, holder, sequence, due_ms)
