"""Calls that share a connection: flow control, cancellation, and what an error says of a write."""

import asyncio
import re
from types import SimpleNamespace

import pytest
from google.protobuf.wrappers_pb2 import BytesValue

from quorumlog import InvalidArgument, NodeTooOld, OutcomeUnknown, Unavailable
from quorumlog._shared.net.local_calls import WINDOW_BYTES
from quorumlog.client.local_transport import LocalConnector
from quorumlog.local.in_process.hosting import serve_link
from quorumlog.local.sessions import Session
from quorumlog.server.access.call_rules import RULES
from quorumlog.types import MAX_MESSAGE_BYTES


class Echo:
    def __init__(self):
        self.requests, self.sent = [], 0
        self.ready, self.cancelled = asyncio.Event(), asyncio.Event()
        self.ready.set()
        self.connector = LocalConnector("test:", self.attach)

    async def attach(self, link):
        await self.ready.wait()
        echo = SimpleNamespace(is_stream=False, unary=self.echo)
        flood = SimpleNamespace(is_stream=True, stream=self.flood)
        self.session = Session({"echo": echo, "flood": flood})
        await serve_link(self.session, link)

    async def echo(self, request, caller):
        self.requests.append(value := BytesValue.FromString(request).value)
        if value == b"bug":
            raise KeyError
        if value == b"break":
            self.session.close()
        if value == b"hang":
            try:
                await asyncio.Future()
            finally:
                self.cancelled.set()
        return request

    async def flood(self, receive, send, caller):
        for _ in range(100):
            await send(BytesValue(value=bytes(WINDOW_BYTES // 8)).SerializeToString())
            self.sent += 1

    async def call(self, value, timeout_s=30, method="echo"):
        request = BytesValue(value=value)
        return (await self.connector.unary(method, request, BytesValue, timeout_s)).value


@pytest.fixture
async def echo():
    echo = Echo()
    yield echo
    await echo.connector.close()


async def test_an_unread_stream_is_bounded_and_holds_up_no_other_call(echo):
    stream = echo.connector.stream("flood", BytesValue, BytesValue())
    assert (await echo.call(b"a"), echo.sent) == (b"a", 8)
    assert [await stream.receive() is None for _ in range(101)] == [False] * 100 + [True]


async def test_a_call_that_ends_before_the_connection_is_never_sent(echo):
    echo.ready.clear()
    with pytest.raises(Unavailable) as raised:
        await echo.call(b"late", 0.001)
    echo.ready.set()
    await echo.call(b"next")
    assert (raised.value.is_definite, echo.requests) == (True, [b"next"])


async def test_a_call_that_was_sent_has_no_definite_failure(echo):
    with pytest.raises(OutcomeUnknown):
        await echo.call(b"bug")
    with pytest.raises(Unavailable) as raised:
        await echo.call(b"break")
    assert not raised.value.is_definite
    assert await echo.call(b"again") == b"again"
    with pytest.raises(OutcomeUnknown):
        await echo.call(b"hang", 0.01)
    await echo.cancelled.wait()


async def test_refused_calls_leave_the_connection_usable(echo):
    with pytest.raises(InvalidArgument):
        await echo.call(bytes(MAX_MESSAGE_BYTES))
    with pytest.raises(NodeTooOld):
        await echo.call(b"", method="unknown")
    assert await echo.call(b"a") == b"a"


def test_readers_may_call_nothing_that_changes_data():
    verbs = "Fetch|Consume|Tail|List|Get|Read|Describe|Status|CanStop|Plan|History|Watch|WhoAmI"
    reading = [path for path, rule in RULES.items() if rule.only_reads]
    assert reading
    assert [path for path in reading if not re.search(rf"/({verbs})\w*$", path)] == []
