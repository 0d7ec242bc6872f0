"""The headers of Kafka's requests and responses. The numbers are sizes in bytes::

    request    size 4 | key 2 | version 2 | correlation id 4 | client id | tags | body
    response   size 4 | correlation id 4 | tags | body

The *key* says which request it is. The client chooses the *correlation id*, and finds it again in
the response. *Tags* are optional fields, which only the newer, *flexible* versions have.

For each request, ``kafka/session.py`` calls ``read_header``, finds the class of the request by its
key, and passes it as ``kind`` to ``read_request`` and ``response_frame``.
"""

from dataclasses import dataclass
from struct import Struct
from typing import Final, TypeVar

from quorumlog.errors import ProtocolError
from quorumlog.server.kafka.wire.messages.api_versions import ApiVersionsRequest
from quorumlog.server.kafka.wire.primitives import Reader, Request, Response, Writer
from quorumlog.types import Buffer

RequestT = TypeVar("RequestT", bound=Request)

_REQUEST_HEADER: Final = Struct(">hhi")
_RESPONSE_HEADER: Final = Struct(">i")


@dataclass(slots=True)
class Header:
    """The start of every request. A client id that is null becomes empty."""

    key: int
    version: int
    correlation_id: int
    client_id: str


def read_header(frame: bytes) -> tuple[Header, Reader]:
    """Read the part of the header that all versions share. ``frame`` comes without its length.

    Raises:
        ProtocolError: the header is malformed.
    """
    reader = Reader(frame)
    key, version, correlation_id = reader.unpack(_REQUEST_HEADER)
    client_id = reader.nullable_string(flexible=False)
    return Header(key, version, correlation_id, client_id or ""), reader


def read_request(kind: type[RequestT], header: Header, reader: Reader) -> RequestT:
    """Read what follows ``read_header``. Bytes behind the body are ignored, as Kafka does.

    Raises:
        ProtocolError: the request is malformed, or ``kind`` lacks its version.
    """
    if not kind.MIN_VERSION <= header.version <= kind.MAX_VERSION:
        raise ProtocolError(
            f"version {header.version} of {kind.NAME} is not supported: "
            f"use a version from {kind.MIN_VERSION} to {kind.MAX_VERSION}"
        )
    if header.version >= kind.FIRST_FLEXIBLE:
        reader.skip_tags()
    return kind.read(reader, header.version)


def response_frame(
    kind: type[Request], version: int, correlation_id: int, response: Response
) -> list[Buffer]:
    """Return the parts of the answer to a request of ``kind``, with its length and its header."""
    writer = Writer()
    writer.add(_RESPONSE_HEADER.pack(correlation_id))
    # A client reads the answer to ApiVersions before it knows the versions of the node.
    if version >= kind.FIRST_FLEXIBLE and kind.KEY != ApiVersionsRequest.KEY:
        writer.add(b"\0")  # no tags
    response.write(writer, version)
    return writer.frame()
