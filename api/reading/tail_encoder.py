"""Encodes the responses of Tail calls, whose clients get the batches as they are stored."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol, cast

from quorumlog._base.runtime.turn_cache import TurnCache
from quorumlog._base.runtime.varints import Encodings, varint
from quorumlog.api.reading.fetch_message import FetchMessage, encode_response
from quorumlog.server.broker.following.tails import Encoder, Reader, Tail
from quorumlog.server.broker.response_memory import Hold
from quorumlog.server.broker.roles.reads import ReadBroker
from quorumlog.server.partition.values import Fetch

PACED_CALLS: Final = 100
PAUSE_PER_CALL_S: Final = 60e-6
PAUSE_PER_SLOW_CALL_S: Final = 500e-6
"""After a response to at least ``PACED_CALLS`` calls, their partition is not read for a while: for
one of these times for each call, which is two to three times what a message costs. A call is slow
if it cannot send within one loop iteration, as on gRPC."""

_VARINTS: Final = Encodings(varint)
# The tag and the length of the fields 1 and 2 of a message, by that length.
_FIELD_1: Final = Encodings(lambda length: b"\x0a" + varint(length))
_FIELD_2: Final = Encodings(lambda length: b"\x12" + varint(length))


class TailMessage:
    """A ``quorumlog.v1.TailResponse``. Protobuf would take twice as long to encode it."""

    __slots__ = ("encoded",)

    def __init__(self, deliveries: list[tuple[list[int], bytes]]) -> None:
        parts: list[bytes] = []
        for numbers, response in deliveries:
            ids = b"".join(map(_VARINTS.__getitem__, numbers))
            head = _FIELD_1[len(ids)] + ids + _FIELD_2[len(response)]
            parts += _FIELD_1[len(head) + len(response)], head, response
        self.encoded = b"".join(parts)

    def SerializeToString(self) -> bytes:
        return self.encoded


@dataclass(slots=True)
class Response:
    """An encoded ``FetchResponse``, whose batches have ``size_bytes``."""

    encoded: bytes
    size_bytes: int
    next_offset: int
    high_watermark: int

    @staticmethod
    def of(message: FetchMessage) -> "Response":
        encoded = message.SerializeToString()
        return Response(encoded, len(message.batches), message.next_offset, message.high_watermark)

    def lag_bytes(self, offset: int) -> int:
        """Estimate what is left to read after this response, which begins at ``offset``."""
        records_left = self.high_watermark - self.next_offset
        return records_left * self.size_bytes // max(self.next_offset - offset, 1)


class _Call(Protocol):
    is_sending: bool


class TailEncoder(Encoder[Response]):
    """The encoder for all Tail calls of a node."""

    HAS_QUEUES = True

    def __init__(self, partitions: ReadBroker) -> None:
        self._partitions = partitions
        self._messages: TurnCache[tuple[int, ...], tuple[bytes, TailMessage]] = TurnCache()

    def encode_now(self, tail: Tail[Response], fetch: Fetch) -> Response:
        batches = fetch.without_holes(tail.offset)
        next_offset, end = fetch.next_offset, fetch.high_watermark
        partitions = self._partitions.metadata.partition_count(tail.source.topic)
        encoded = encode_response(batches, next_offset, fetch.log_start_offset, end, partitions)
        return Response(encoded, len(batches), next_offset, end)

    async def encode(self, tail: Tail[Response], fetch: Fetch, hold: Hold) -> Response:
        return self.encode_now(tail, fetch)

    def needs_pause(self, reader_count: int) -> bool:
        return reader_count >= PACED_CALLS

    def pause_s(self, readers: Sequence[Reader[Response]]) -> float:
        slow = sum(call.is_sending for call in cast("Sequence[_Call]", readers))
        return (len(readers) - slow) * PAUSE_PER_CALL_S + slow * PAUSE_PER_SLOW_CALL_S

    def shared_message(self, numbers: list[int], response: bytes) -> TailMessage:
        """Clients that have chosen the same ids for their subscriptions get the same object."""
        key = (id(response), *numbers)
        shared = self._messages.get(key)
        if shared is None:
            # With `response`, so that no other object gets its id.
            shared = self._messages.put(key, (response, TailMessage([(numbers, response)])))
        return shared[1]
