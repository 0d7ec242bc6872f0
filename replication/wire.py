"""Encodes and decodes the messages of the Raft core.

One byte for the type, then the fields, little-endian. An AppendRequest ends with its batches as
they are on disk. The frames around the messages negotiate the version of this format.

====  ==============  ===========================================================================
type  message         fields
====  ==============  ===========================================================================
1     VoteRequest     term u64, last_index u64, last_term u64, pre u8, force u8
2     VoteResponse    term u64, granted u8, pre u8
3     AppendRequest   term u64, prev_index u64, prev_term u64, commit_index u64, read_round u64,
                      then batches
4     AppendResponse  term u64, success u8, match_index u64, rejected_index u64, conflict_index
                      u64, conflict_term u64, read_round u64
5     TimeoutNow      term u64
6     VoteResponse    as type 2, for a weak vote
====  ==============  ===========================================================================
"""

import struct
from collections.abc import Callable
from functools import partial
from typing import Final

from quorumlog.errors import ProtocolError
from quorumlog.log.format.batch import ENCRYPTED, decode_batches
from quorumlog.replication.core.messages import (
    AppendRequest,
    AppendResponse,
    Message,
    TimeoutNow,
    VoteRequest,
    VoteResponse,
)
from quorumlog.types import MAX_MESSAGE_BYTES, Buffer

_VOTE_REQUEST: Final = 1
_VOTE_RESPONSE: Final = 2
_APPEND_REQUEST: Final = 3
_APPEND_RESPONSE: Final = 4
_TIMEOUT_NOW: Final = 5
_WEAK_VOTE: Final = 6

_VOTE_REQUEST_FIELDS = struct.Struct("<BQQQ??")
_VOTE_RESPONSE_FIELDS = struct.Struct("<BQ??")
_APPEND_REQUEST_FIELDS = struct.Struct("<BQQQQQ")
_APPEND_RESPONSE_FIELDS = struct.Struct("<BQ?QQQQQ")
_TIMEOUT_NOW_FIELDS = struct.Struct("<BQ")

_OF_FIXED_SIZE: Final[dict[int, tuple[Callable[..., Message], struct.Struct, tuple[int, ...]]]] = {
    _VOTE_REQUEST: (VoteRequest, _VOTE_REQUEST_FIELDS, (25, 26)),
    _VOTE_RESPONSE: (VoteResponse, _VOTE_RESPONSE_FIELDS, (9, 10)),
    _WEAK_VOTE: (partial(VoteResponse, weak=True), _VOTE_RESPONSE_FIELDS, (9, 10)),
    _APPEND_RESPONSE: (AppendResponse, _APPEND_RESPONSE_FIELDS, (9,)),
    _TIMEOUT_NOW: (TimeoutNow, _TIMEOUT_NOW_FIELDS, ()),
}
"""By type: the class, the fields, and the byte positions of the flags."""


def encode(message: Message) -> bytes:
    """Encode a message. Its batches are copied once."""
    if isinstance(message, AppendRequest):
        fields = _APPEND_REQUEST_FIELDS.pack(
            _APPEND_REQUEST,
            message.term,
            message.prev_index,
            message.prev_term,
            message.commit_index,
            message.read_round,
        )
        parts: list[Buffer] = [fields]
        for batch in message.batches:
            parts += (batch.head, batch.body)
        return b"".join(parts)
    if isinstance(message, AppendResponse):
        return _APPEND_RESPONSE_FIELDS.pack(
            _APPEND_RESPONSE,
            message.term,
            message.success,
            message.match_index,
            message.rejected_index,
            message.conflict_index,
            message.conflict_term,
            message.read_round,
        )
    if isinstance(message, VoteRequest):
        return _VOTE_REQUEST_FIELDS.pack(
            _VOTE_REQUEST,
            message.term,
            message.last_index,
            message.last_term,
            message.pre,
            message.force,
        )
    if isinstance(message, VoteResponse):
        kind = _WEAK_VOTE if message.weak else _VOTE_RESPONSE
        return _VOTE_RESPONSE_FIELDS.pack(kind, message.term, message.granted, message.pre)
    return _TIMEOUT_NOW_FIELDS.pack(_TIMEOUT_NOW, message.term)


def decode(payload: Buffer) -> Message:
    """Decode a message. Its large batches are views of ``payload`` and keep it in memory.

    All checksums are verified, and the batches follow each other as in a log.

    Raises:
        ProtocolError: :func:`encode` does not produce this.
    """
    if not 0 < len(payload) <= MAX_MESSAGE_BYTES:
        raise ProtocolError(
            f"a message must have 1 to {MAX_MESSAGE_BYTES} bytes, not {len(payload)}"
        )
    kind = payload[0]
    if kind in _OF_FIXED_SIZE:
        make, fields, flag_positions = _OF_FIXED_SIZE[kind]
        if len(payload) != fields.size:
            raise ProtocolError(
                f"a message of type {kind} must have {fields.size} bytes, not {len(payload)}"
            )
        for at in flag_positions:
            if payload[at] > 1:
                raise ProtocolError(f"a flag of a message of type {kind} must be 0 or 1")
        return make(*fields.unpack(payload)[1:])
    if kind != _APPEND_REQUEST:
        raise ProtocolError(f"unknown message type {kind}")

    fields = _APPEND_REQUEST_FIELDS
    if len(payload) < fields.size:
        raise ProtocolError(
            f"an AppendRequest must have at least {fields.size} bytes, not {len(payload)}"
        )
    _, leader_term, prev_index, prev_term, commit_index, read_round = fields.unpack_from(payload)
    batches = tuple(decode_batches(payload, fields.size))
    index, term = prev_index, prev_term
    # The request does not have the offset and the time of the previous batch.
    offset, timestamp_ms = batches[0].header.base_offset if batches else 0, 0
    for batch in batches:
        header = batch.header
        if header.index != index + 1 or header.term < term:
            raise ProtocolError(
                f"batch {header.index} of term {header.term} is in the place of batch "
                f"{index + 1} and after one of term {term}"
            )
        index += header.index_count
        if header.flags & ENCRYPTED:
            raise ProtocolError(f"batch {index} is encrypted: nodes must send batches decrypted")
        term = header.term
        if header.base_offset != offset or header.timestamp_ms < timestamp_ms:
            raise ProtocolError(f"offset or time of batch {index} does not continue the one before")
        offset, timestamp_ms = offset + header.record_count, header.timestamp_ms
    if term > leader_term:
        raise ProtocolError(f"batch {index} has term {term}, but its leader has term {leader_term}")
    return AppendRequest(leader_term, prev_index, prev_term, commit_index, batches, read_round)
