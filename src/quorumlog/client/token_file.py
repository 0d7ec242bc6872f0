"""A token in a file, which can be replaced while its client runs.

New calls take the token that the file has. A call that is still open keeps the old one, and the
node refuses it when that is revoked or expires. If the file has another token by then, the refusal
counts as a broken connection, so the client continues as it does after any other.
"""

import asyncio
import time
from contextlib import suppress
from typing import Final, Generic, NoReturn

from google.protobuf.message import Message

from quorumlog._base.runtime.system import PathArgument, absolute_path
from quorumlog._shared.permissions.tokens import bearer, read_token
from quorumlog.client.transport import (
    Connection,
    MessageT,
    RelayingConnector,
    Stream,
    is_connected,
    wait_open,
)
from quorumlog.errors import ConfigError, Unauthenticated, Unavailable
from quorumlog.protocol._pb import quorumlog_pb2 as pb

_READ_AGAIN_S: Final = 1.0
_REPLACED: Final = "the token of this call has ended, and its file has a new one"


class TokenFile:
    """The token in the file at ``path``. The constructor raises ConfigError if there is none."""

    def __init__(self, path: PathArgument) -> None:
        self.path = absolute_path("token", path)
        self._token = read_token(self.path)
        self._read_s = time.monotonic()

    def current(self) -> str:
        """Return the token, which may have been replaced during the last second."""
        if time.monotonic() >= self._read_s + _READ_AGAIN_S:
            self._read()
        return self._token

    def metadata(self) -> tuple[tuple[str, str], ...]:
        return bearer(self.current())

    def has_replaced(self, token: str) -> bool:
        """Whether the file has another token now."""
        self._read()
        return self._token != token

    def _read(self) -> None:
        self._read_s = time.monotonic()
        with suppress(ConfigError):  # it is missing or empty while it is replaced
            self._token = read_token(self.path)


class RenewingConnector:
    """A ``Connector`` around one whose calls take their token from ``file``."""

    def __init__(self, inner: RelayingConnector, file: TokenFile) -> None:
        self._inner = inner
        self._file = file

    def connect(self, address: str) -> Connection:
        return _Connection(self._inner.connect(address), self._file)

    def connect_through(self, server: str, address: str) -> Connection:
        return _Connection(self._inner.connect_through(server, address), self._file)


class _Connection:
    def __init__(self, inner: Connection, file: TokenFile) -> None:
        self._inner = inner
        self._file = file

    @property
    def is_connected(self) -> bool:
        return is_connected(self._inner)

    async def unary(
        self, method: str, request: Message, response_type: type[MessageT], timeout_s: float
    ) -> MessageT:
        now = asyncio.get_running_loop().time
        deadline_s = now() + timeout_s
        while True:
            token = self._file.current()
            try:
                return await self._inner.unary(method, request, response_type, timeout_s)
            except Unauthenticated:
                if not self._file.has_replaced(token):
                    raise
            timeout_s = max(deadline_s - now(), 0.001)

    def stream(
        self, method: str, response_type: type[MessageT], request: Message | None = None
    ) -> Stream[MessageT]:
        token = self._file.current()
        return _Stream(self._inner.stream(method, response_type, request), self._file, token)

    async def close(self) -> None:
        await self._inner.close()


class _Stream(Generic[MessageT]):
    """A stream that was opened with ``token``."""

    def __init__(self, inner: Stream[MessageT], file: TokenFile, token: str) -> None:
        self._inner = inner
        self._file = file
        self._token = token

    @property
    def has_ended(self) -> bool:
        return self._inner.has_ended

    async def wait_open(self) -> None:
        try:
            await wait_open(self._inner)
        except Unauthenticated as error:
            self._raise_for(error)

    async def send(self, request: Message) -> None:
        try:
            await self._inner.send(request)
        except Unauthenticated as error:
            self._raise_for(error)

    async def receive(self) -> MessageT | None:
        try:
            response = await self._inner.receive()
        except Unauthenticated as error:
            self._raise_for(error)
        if _refuses_batch(response) and self._file.has_replaced(self._token):
            # The producer repeats its batches, and the leader recognizes those that it has.
            self._inner.cancel()
            raise Unavailable(_REPLACED)
        return response

    def cancel(self) -> None:
        self._inner.cancel()

    def _raise_for(self, error: Unauthenticated) -> NoReturn:
        if not self._file.has_replaced(self._token):
            raise error
        broken = Unavailable(_REPLACED)
        broken.is_definite = True  # a refused request has no effect
        raise broken from error


def _refuses_batch(response: object) -> bool:
    """Only a stream of batches has the refusal of a token in its responses."""
    return isinstance(response, pb.ProduceResponse) and any(
        each.error.reason == Unauthenticated.reason for each in (response, *response.more)
    )
