"""The snapshot of a replicated state machine: that of the user's machine, and the stored results of
requests.

Integers are little-endian:

======  ====  ===============  =================================================================
offset  size  field            meaning
======  ====  ===============  =================================================================
0       4     magic            ``QRS`` and the version, 1
4       8     index            the last applied batch
12      8     free_index       batches up to this one can be deleted from disk
20      8     forgotten_index  index of the newest request whose result was dropped
28      4     count            number of requests with stored results
32            requests         as below, the oldest first
              machine          the user's snapshot, to the end
======  ====  ===============  =================================================================

A request:

======  ====  ==============  ==================================================================
0       1     id_length
1       1     verdict         see :class:`~quorumlog.replicated.messages.Verdict`
2       8     index
10      4     result_length
14      i     id
14+i    r     result
======  ====  ==============  ==================================================================

The results of the last requests are stored, so that a repeated request is not applied again. All
replicas must drop the same results at the same index, so the limits are constants and not settings.
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from quorumlog.errors import ProtocolError
from quorumlog.replicated.messages import Outcome, Verdict
from quorumlog.types import Index

_MAGIC = b"QRS\x01"
_HEAD = struct.Struct("<4sQQQI")
_REQUEST = struct.Struct("<BBQI")


MAX_REQUESTS: Final = 16_384
MAX_BYTES: Final = 8 * 1024 * 1024
"""Maximum size of all stored ids and results."""


class StoredResults:
    """The stored results by request id, in the order of the log. The oldest is dropped when a limit
    is exceeded."""

    def __init__(self) -> None:
        self.forgotten_index = Index(0)
        """The index of the newest request whose result was dropped, or 0."""
        self._outcomes: dict[bytes, Outcome] = {}
        self._bytes = 0

    def find(self, request_id: bytes) -> Outcome | None:
        return self._outcomes.get(request_id)

    def may_have_dropped(self, since_index: Index) -> bool:
        """Return whether a request may have been applied with a result that was dropped since.
        ``since_index`` is the index that its proposer had applied before the first attempt."""
        return since_index < self.forgotten_index

    def add(self, request_id: bytes, outcome: Outcome) -> None:
        """Store the outcome of a request with a new id."""
        outcomes = self._outcomes
        outcomes[request_id] = outcome
        self._bytes += len(request_id) + len(outcome.payload)
        while len(outcomes) > MAX_REQUESTS or self._bytes > MAX_BYTES:
            oldest = next(iter(outcomes))
            forgotten = outcomes.pop(oldest)
            self._bytes -= len(oldest) + len(forgotten.payload)
            self.forgotten_index = forgotten.index

    def __len__(self) -> int:
        return len(self._outcomes)

    def __iter__(self) -> Iterator[tuple[bytes, Outcome]]:
        """Iterate over the requests, the oldest first."""
        return iter(self._outcomes.items())


@dataclass(frozen=True, slots=True)
class GroupState:
    """The fields in the table of this module. The caller owns ``results``."""

    index: Index
    free_index: Index
    results: StoredResults
    machine: bytes


def encode_state(state: GroupState) -> bytes:
    return encode_head(state.index, state.free_index, state.results) + state.machine


def encode_head(index: Index, free_index: Index, results: StoredResults) -> bytes:
    """Encode everything that precedes the snapshot of the user's machine."""
    head = (_MAGIC, index, free_index, results.forgotten_index, len(results))
    parts = [_HEAD.pack(*head)]
    for request_id, outcome in results:
        payload = outcome.payload
        parts += (
            _REQUEST.pack(len(request_id), outcome.verdict, outcome.index, len(payload)),
            request_id,
            payload,
        )
    return b"".join(parts)


def decode_state(raw: bytes) -> GroupState:
    """Decode a snapshot. Raises ProtocolError if it is invalid."""
    try:
        magic, index, free_index, forgotten_index, count = _HEAD.unpack_from(raw)
        if magic != _MAGIC:
            raise ProtocolError(f"not a state of this format: it begins with {magic!r}")
        results = StoredResults()
        at = _HEAD.size
        for _ in range(count):
            id_length, verdict, decided_at, result_length = _REQUEST.unpack_from(raw, at)
            id_at = at + _REQUEST.size
            payload_at = id_at + id_length
            at = payload_at + result_length
            if at > len(raw):
                raise ProtocolError("the state ends within a stored result")
            outcome = Outcome(Verdict(verdict), Index(decided_at), raw[payload_at:at])
            results.add(raw[id_at:payload_at], outcome)
    except (struct.error, ValueError) as error:
        raise ProtocolError(f"not a state of a replicated machine: {error}") from error
    if len(results) != count:
        raise ProtocolError("the state has more results than allowed, or one of them twice")
    results.forgotten_index = Index(forgotten_index)
    return GroupState(Index(index), Index(free_index), results, raw[at:])
