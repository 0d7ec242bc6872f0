"""What a handler gets and returns, and the limits of the server."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, NamedTuple, Protocol


class Response(NamedTuple):
    """The result of a handler. ``headers`` replace the server's own ones of the same names."""

    status: HTTPStatus
    body: bytes
    content_type: str = "text/plain; charset=utf-8"
    headers: tuple[tuple[str, str], ...] = ()


class Refusal(Exception):
    """A request that breaks a rule of HTTP, or a limit of the server."""

    def __init__(self, status: HTTPStatus, message: str, *headers: tuple[str, str]) -> None:
        super().__init__(message)
        self.status = status
        self.headers = headers


class Exchange(Protocol):
    """What a handler can do with the connection of its request."""

    async def read_body(self, limit_bytes: int | None = None) -> bytes:
        """Receive the body, which stays reserved. Raises Refusal.

        Args:
            limit_bytes: instead of the limit of the server.
        """
        ...

    async def reserve(self, size_bytes: int) -> None:
        """Set the memory that this request takes, and wait until the server has that much.

        Raises Refusal. It never waits for less than it has.
        """
        ...

    def has_caller_ended(self) -> bool:
        """Whether the caller has closed its side of the connection."""
        ...

    def end_with_caller(self) -> None:
        """From now on, cancel the handler when the caller closes its side of the connection."""
        ...

    async def begin_stream(self, response: Response) -> None:
        """Send ``response`` without ending it. The body of the response that the handler returns
        becomes its last part."""
        ...

    async def send(self, data: bytes) -> None:
        """Send a part of the stream, and wait until the caller has read most of it.

        Raises OSError if the caller is gone or too slow.
        """
        ...


class Request(NamedTuple):
    """The head of a request. Its handler gets the body from ``exchange``. For HEAD, the server
    leaves out the body of the response.

    Attributes:
        path, query: percent-encoded.
        headers: by their names in lower case. Repeated ones are joined with commas. If the
            target has a host, that is the value of ``host``.
        certificate: the one that the caller has shown and the server trusts, as from
            ``SSLSocket.getpeercert``.
        local_host: the IP address at which the request has arrived.
        has_queued: it has waited for other requests before it was parsed.
    """

    method: str
    path: str
    query: str
    headers: Mapping[str, str]
    certificate: Mapping[str, Any] | None
    local_host: str
    remote_host: str
    exchange: Exchange
    remote_port: int = 0
    has_queued: bool = False


Handler = Callable[[Request], Awaitable[Response]]


def text_response(status: HTTPStatus, line: str) -> Response:
    return Response(status, f"{line}\n".encode())


@dataclass(frozen=True, slots=True)
class HttpLimits:
    """The sizes and times that one server allows its callers.

    Attributes:
        connections: each takes one file descriptor, also during its TLS handshake.
        head_bytes: of the request line and the headers together.
        body_bytes: of a request.
        transfer_s: for a TLS handshake, for receiving a head from its first byte on, for receiving
            a body, and for sending a response or one part of a stream.
        idle_s: before the first byte of a request.
        evict_after_s: if the server is full, it closes a connection that has waited this long for
            its caller.
        memory_wait_s: a request that gets no memory in this time is refused.
        yield_after_s: while callers wait for a connection, an older one ends with its response.
    """

    connections: int = 256
    head_bytes: int = 16 * 1024
    body_bytes: int = 4 * 1024 * 1024
    transfer_s: float = 30.0
    idle_s: float = 120.0
    evict_after_s: float = 0.25
    memory_wait_s: float = 10.0
    yield_after_s: float = 1.0
