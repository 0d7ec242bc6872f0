"""Parses produce requests, after counting the requests that are packed into them.

An empty packed request has two bytes on the wire and about 75 in memory. So parsing a message at
gRPC's size limit could take half a gigabyte before its requests can be counted.
"""

from typing import Final

from google.protobuf.message import DecodeError

from quorumlog.errors import InvalidArgument
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.types import MAX_PACKED_REQUESTS

UNCOUNTED_BYTES: Final = 256 * 1024
"""A message up to this size is parsed without counting, which takes at most 10 MB. Clients of this
release do not send larger packs."""

_OWN_FIELDS: Final = 16
"""Maximum number of other fields of a request. Fields can be repeated, and later releases may have
more."""

_MORE: Final = pb.ProduceRequest.MORE_FIELD_NUMBER


def parse_request(encoded: bytes) -> pb.ProduceRequest:
    """Parse a request. For a large one, counting takes some microseconds, in the worst case some
    milliseconds.

    Raises:
        InvalidArgument: too many packed requests, nested packs, or a malformed message.
    """
    if len(encoded) > UNCOUNTED_BYTES:
        most_fields = MAX_PACKED_REQUESTS + _OWN_FIELDS
        more = _more_in(encoded, 0, len(encoded), most_fields)
        if len(more) >= MAX_PACKED_REQUESTS:
            raise bad_pack()
        if any(_more_in(encoded, begin, end, _OWN_FIELDS) for begin, end in more):
            raise bad_pack()
    try:
        return pb.ProduceRequest.FromString(encoded)
    except DecodeError as error:
        raise InvalidArgument(f"this is not a valid produce request: {error}") from error


def bad_pack() -> InvalidArgument:
    return InvalidArgument(
        f"a message must have at most {MAX_PACKED_REQUESTS} requests, and no nested packs"
    )


def _more_in(encoded: bytes, at: int, end: int, most_fields: int) -> list[tuple[int, int]]:
    """Return the beginning and end of each request that is packed into ``encoded[at:end]``.

    Raises:
        InvalidArgument: there are more than ``most_fields`` fields, or the message is malformed.
    """
    from quorumlog.api.serving.wire_fields import fields_in

    found: list[tuple[int, int]] = []
    for count, (number, content) in enumerate(fields_in(encoded, at, end)):
        if count == most_fields:
            raise bad_pack()
        if number == _MORE and content is not None:
            found.append(content)
    return found
