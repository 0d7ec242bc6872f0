"""The messages by which replicas catch up, in addition to those of the Raft core.

One byte for the type, then the fields, little-endian. The types start at 64; lower ones are those
of the core (:mod:`quorumlog.replication.wire`). Types 68 and 69 are retired, and are ignored.
Types from 70 on are in :mod:`.clean_points`, and 80 and 81 in
:mod:`quorumlog.replication.repair.messages`.

====  ============  =============================================================================
type  message       fields
====  ============  =============================================================================
64    StateChunk    term u64, index u64, size_bytes u32, crc u32, byte_position u32, then the bytes
65    ChunkAnswer   term u64, index u64, size_bytes u32, crc u32, byte_position u32
66    EndQuestion   term u64, nonce u64
67    EndAnswer     term u64, nonce u64, last_index u64
====  ============  =============================================================================
"""

import struct
from dataclasses import dataclass
from typing import Final

from quorumlog.errors import ProtocolError
from quorumlog.log.state_snapshot import MAX_SNAPSHOT_BYTES
from quorumlog.types import Buffer, Index, Term

FIRST_TYPE: Final = 64

MAX_CHUNK_BYTES: Final = 1024 * 1024

_STATE_CHUNK: Final = 64
_CHUNK_ANSWER: Final = 65
_END_QUESTION: Final = 66
_END_ANSWER: Final = 67
_RETIRED: Final = (68, 69)
COPY_QUESTION: Final = 80
COPY_ANSWER: Final = 81

_CHUNK_FIELDS = struct.Struct("<BQQIII")
_QUESTION_FIELDS = struct.Struct("<BQQ")
_ANSWER_FIELDS = struct.Struct("<BQQQ")


@dataclass(frozen=True, slots=True)
class StateId:
    """Identifies a state by its last batch, and by the size and CRC-32C of its file."""

    index: Index
    size_bytes: int
    crc: int


@dataclass(frozen=True, slots=True)
class StateChunk:
    """The bytes of a state's file from ``byte_position`` on. ``term`` is that of the leader."""

    term: Term
    state: StateId
    byte_position: int
    data: Buffer


@dataclass(frozen=True, slots=True)
class ChunkAnswer:
    """The sender needs the bytes from ``byte_position`` on next. At ``size_bytes`` it has all of
    them."""

    term: Term
    state: StateId
    byte_position: int


@dataclass(frozen=True, slots=True)
class EndQuestion:
    """Asks where the leader's log of this term ends. The answer has the same ``nonce``."""

    term: Term
    nonce: int


@dataclass(frozen=True, slots=True)
class EndAnswer:
    """The leader's answer to the ``EndQuestion`` with this ``nonce``: its log ends at
    ``last_index``."""

    term: Term
    nonce: int
    last_index: Index


CatchUpMessage = StateChunk | ChunkAnswer | EndQuestion | EndAnswer


def is_repair_message(payload: Buffer) -> bool:
    """Whether ``payload`` belongs to a repair, in the way of this release or of an earlier one."""
    kinds = (*_RETIRED, COPY_QUESTION, COPY_ANSWER)
    return len(payload) > 0 and payload[0] in kinds


def encode(message: CatchUpMessage) -> bytes:
    match message:
        case StateChunk(term, state, byte_position, data):
            return _pack_chunk(_STATE_CHUNK, term, state, byte_position) + bytes(data)
        case ChunkAnswer(term, state, byte_position):
            return _pack_chunk(_CHUNK_ANSWER, term, state, byte_position)
        case EndQuestion(term, nonce):
            return _QUESTION_FIELDS.pack(_END_QUESTION, term, nonce)
        case EndAnswer(term, nonce, last_index):
            return _ANSWER_FIELDS.pack(_END_ANSWER, term, nonce, last_index)


def decode(payload: Buffer) -> CatchUpMessage:
    """Decode a message. The bytes of a chunk are a view of ``payload``.

    Raises:
        ProtocolError: :func:`encode` does not produce this.
    """
    kind = payload[0] if len(payload) else -1
    try:
        if kind in (_STATE_CHUNK, _CHUNK_ANSWER):
            return _decode_chunk(kind, memoryview(payload).toreadonly())
        if kind == _END_QUESTION:
            _, term, nonce = _QUESTION_FIELDS.unpack(payload)
            return EndQuestion(Term(term), nonce)
        if kind == _END_ANSWER:
            _, term, nonce, last_index = _ANSWER_FIELDS.unpack(payload)
            return EndAnswer(Term(term), nonce, Index(last_index))
    except struct.error as error:
        raise ProtocolError(f"a message of type {kind} has the wrong size: {error}") from error
    raise ProtocolError(f"unknown message type {kind}")


def _pack_chunk(kind: int, term: Term, state: StateId, byte_position: int) -> bytes:
    return _CHUNK_FIELDS.pack(kind, term, state.index, state.size_bytes, state.crc, byte_position)


def _decode_chunk(kind: int, payload: memoryview) -> StateChunk | ChunkAnswer:
    _, term, index, size_bytes, crc, byte_position = _CHUNK_FIELDS.unpack_from(payload)
    state = StateId(Index(index), size_bytes, crc)
    data = payload[_CHUNK_FIELDS.size :]
    end = byte_position + len(data)
    if not (0 < size_bytes <= MAX_SNAPSHOT_BYTES and end <= size_bytes):
        raise ProtocolError(
            f"bytes {byte_position} to {end} are not within a state of {size_bytes}"
        )
    if kind == _CHUNK_ANSWER:
        if len(data):
            raise ProtocolError(f"{len(data)} bytes follow an answer")
        return ChunkAnswer(Term(term), state, byte_position)
    if not 0 < len(data) <= MAX_CHUNK_BYTES:
        raise ProtocolError(f"a chunk must have 1 to {MAX_CHUNK_BYTES} bytes, not {len(data)}")
    return StateChunk(Term(term), state, byte_position, data)
