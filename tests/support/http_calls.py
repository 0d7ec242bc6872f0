"""Calls the JSON API of a node, and checks each response against its OpenAPI description."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import cache
from typing import Any, NamedTuple

import h11
from jsonschema import Draft202012Validator

from quorumlog._shared.net.addresses import parse_address
from quorumlog.server.http.openapi import describe
from quorumlog.server.http.routes import ROUTES


def _closed(value: Any) -> Any:
    """The description allows further members for later releases. This release must have none."""
    if isinstance(value, list):
        return [*map(_closed, value)]
    if not isinstance(value, dict):
        return value
    closed = {name: _closed(each) for name, each in value.items()}
    return closed | {"additionalProperties": False} if "properties" in value else closed


DESCRIPTION = _closed(describe(ROUTES))


@cache
def _validator(schema: str) -> Draft202012Validator:
    return Draft202012Validator(json.loads(schema) | {"components": DESCRIPTION["components"]})


def validated(encoded: bytes, schema: dict[str, Any]) -> Any:
    def exact(digits: str) -> int:
        assert abs(int(digits)) < 2**53, "JavaScript would round it"
        return int(digits)

    document = json.loads(encoded, parse_int=exact)
    _validator(json.dumps(schema)).validate(document)
    return document


ERROR = {"$ref": "#/components/schemas/Error"}


class Answer(NamedTuple):
    status: int
    headers: dict[str, str]
    body: Any
    """Decoded if it is JSON."""


class Event(NamedTuple):
    type: str
    id: str | None
    data: Any


class Exchange:
    """One request on a connection of its own."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._parser = h11.Connection(h11.CLIENT)
        self._buffer = b""

    async def begin(self, method: str, target: str, body: bytes, headers: dict[str, str]) -> None:
        headers = headers | {"Content-Length": str(len(body))}
        request = h11.Request(method=method, target=target, headers=[*headers.items()])
        for event in (request, h11.Data(body), h11.EndOfMessage()):
            self._writer.write(self._parser.send(event))
        head = await self._next()
        self.status = head.status_code
        self.headers = {name.decode(): value.decode() for name, value in head.headers}
        self.content_type = self.headers.get("content-type")
        self.content = {"application/json": {"schema": ERROR}}
        if self.status == 200:
            path, method = target.partition("?")[0], method.replace("HEAD", "GET")
            (self.route,) = (r for r in ROUTES if r.method == method and r.match(path) is not None)
            operation = DESCRIPTION["paths"][self.route.path][method.lower()]
            self.content = operation["responses"]["200"]["content"]
        assert self.content_type in ([None] if self.status == 304 else self.content)

    async def _next(self) -> Any:
        while (event := self._parser.next_event()) is h11.NEED_DATA:
            self._parser.receive_data(await self._reader.read(1 << 20))
        return event

    async def answer(self) -> Answer:
        body = b""
        while isinstance(event := await self._next(), h11.Data):
            body += event.data
        if body and self.content_type == "application/json":
            body = validated(body, self.content[self.content_type]["schema"])
        return Answer(self.status, self.headers, body)

    async def block(self) -> Event | None:
        """Return the next event, also one without data. None: the stream has ended."""
        while b"\n\n" not in self._buffer:
            if not isinstance(part := await self._next(), h11.Data):
                assert self._buffer == b""
                return None
            self._buffer += part.data
        block, _, self._buffer = self._buffer.partition(b"\n\n")
        fields = dict(line.decode().split(": ", 1) for line in block.splitlines())
        kind = fields.get("event", "message")
        schema = ERROR if kind == "error" else self.content["text/event-stream"]["x-data-schema"]
        data = validated(fields["data"].encode(), schema) if "data" in fields else None
        return Event(kind, fields.get("id"), data)

    async def event(self) -> Event:
        while (event := await self.block()) is not None and event.data is None:
            pass
        assert event is not None
        return event


class Api:
    def __init__(self, address: str, tls: ssl.SSLContext | None = None, token: str = "") -> None:
        self._address = address
        self._tls = tls
        self._headers = {"Host": address} | ({"Authorization": f"Bearer {token}"} if token else {})

    @asynccontextmanager
    async def open(
        self, line: str, body: Any = b"", headers: dict[str, str] | None = None
    ) -> AsyncIterator[Exchange]:
        """``line`` is like ``GET /topics``. A ``body`` that is not bytes is sent as JSON."""
        method, target = line.split(" ")
        host, port = parse_address("address", self._address)
        reader, writer = await asyncio.open_connection(host, port, ssl=self._tls)
        try:
            exchange = Exchange(reader, writer)
            data = body if isinstance(body, bytes) else json.dumps(body).encode()
            await exchange.begin(method, f"/v1{target}", data, self._headers | (headers or {}))
            yield exchange
        finally:
            writer.transport.abort()
            with suppress(OSError):
                await writer.wait_closed()

    async def send(self, line: str, *rest: Any, **named: Any) -> Answer:
        async with self.open(line, *rest, **named) as exchange:
            return await exchange.answer()

    async def __call__(self, line: str, *rest: Any, **named: Any) -> Any:
        """Return the body of a response that must be a success."""
        status, _, body = await self.send(line, *rest, **named)
        assert status == 200, body
        return body

    async def error(self, line: str, *rest: Any, **named: Any) -> tuple[int, str]:
        """Return the status, and the reason and the message as ``REASON: message``."""
        async with self.open(line, *rest, **named) as exchange:
            assert exchange.status != 200, line
            status, _, body = await exchange.answer()
        return status, f"{body['error']}: {body['message']}"
