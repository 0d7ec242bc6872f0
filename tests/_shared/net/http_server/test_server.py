"""The HTTP server and its limits, with real sockets on loopback."""

import asyncio
import datetime
import errno
import os
import socket
import ssl
from contextlib import AsyncExitStack, suppress
from email.utils import parsedate_to_datetime
from functools import partial
from http import HTTPStatus

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519
from structlog.testing import capture_logs

from quorumlog._shared.net.http_server import server as server_module
from quorumlog._shared.net.http_server.bursts import MAX_MESSAGES
from quorumlog._shared.net.http_server.messages import HttpLimits, Response, text_response
from quorumlog._shared.net.http_server.server import HttpServer
from quorumlog.server.broker.response_memory import ResponseMemory
from quorumlog.server.node.ports.http_memory import HttpMemory
from support.steps import let_steps_take
from support.waiting import until

pytestmark = pytest.mark.both_loops

GET = b"GET /a HTTP/1.1\r\nHost: h\r\n\r\n"
POST = b"POST /a HTTP/1.1\r\nHost: h\r\n"
LARGE = bytes(16 << 20)
"""More than the buffers of the kernel take."""


class Port:
    """A server whose handler returns method and path, and its callers."""

    def __init__(self, stack):
        self.stack = stack
        self.held = 0
        self.release = asyncio.Event()

    def start(self, context=None, kind=socket.socket, **limits):
        listening = self.stack.enter_context(kind())
        listening.bind(("127.0.0.1", 0))
        listening.listen()
        self.address = listening.getsockname()
        self.memory = ResponseMemory(limits.pop("memory_bytes", 1 << 27))
        new_memory = partial(HttpMemory, self.memory)
        self.server = HttpServer(listening, self.respond, HttpLimits(**limits), new_memory, context)
        self.stack.push_async_callback(self.server.close)

    async def respond(self, request):
        if request.method == "POST" and request.path != "/unread":
            self.body = await request.exchange.read_body()
        if request.path == "/query":
            return text_response(HTTPStatus.OK, request.query)
        if request.path == "/stream":
            await self.stream(request.exchange, int(request.query))
        if request.path == "/bug":
            raise KeyError("secret")
        if request.path == "/large":
            return Response(HTTPStatus.OK, LARGE)
        if request.path == "/medium":
            return Response(HTTPStatus.OK, LARGE[:60_000])
        if request.path == "/held":
            self.held += 1
            await self.release.wait()
        return text_response(HTTPStatus.OK, f"{request.method} {request.path}")

    async def stream(self, exchange, parts):
        await exchange.begin_stream(Response(HTTPStatus.OK, b"first\n"))
        for self.held in range(1, parts + 1):
            await exchange.send(LARGE[:1_000_000])
        await self.release.wait()

    async def call(self, data=b"", **options):
        reader, writer = await asyncio.open_connection(*self.address, **options)
        self.stack.push_async_callback(end, writer)
        writer.write(data)
        return reader, writer


async def end(writer):
    writer.transport.abort()
    with suppress(OSError):
        await writer.wait_closed()


async def response(reader, *, has_body=True):
    head = (await reader.readuntil(b"\r\n\r\n")).decode()
    length = int(head.partition("Content-Length: ")[2].split()[0])
    return int(head.split()[1]), await reader.readexactly(length if has_body else 0)


async def is_closed(reader):
    with suppress(ConnectionResetError):
        return await reader.read() == b""
    return True


@pytest.fixture
async def port(caplog):
    async with AsyncExitStack() as stack:
        yield Port(stack)
    assert [each for each in caplog.get_records("call") if each.name == "asyncio"] == []


@pytest.fixture(scope="module")
def contexts(tmp_path_factory):
    """Of a server with a self-signed certificate, and of a client that trusts it."""
    key, now = ed25519.Ed25519PrivateKey.generate(), datetime.datetime.now(datetime.UTC)
    name, day = x509.Name.from_rfc4514_string("CN=node"), datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now - day, now + day)
    pem = serialization.Encoding.PEM
    certificate = builder.sign(key, None).public_bytes(pem)
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    file = tmp_path_factory.mktemp("tls") / "node.pem"
    file.write_bytes(certificate + secret)
    server, client = (
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
    )
    server.load_cert_chain(file)
    client.load_verify_locations(cadata=certificate.decode())
    return server, {"ssl": client, "server_hostname": "node"}


async def test_a_connection_serves_pipelined_requests_in_order(port):
    port.start()
    reader, writer = await port.call(
        b"HEAD /b HTTP/1.1\r\nHost: h\r\n\r\n"
        b"POST /c?x=1 HTTP/1.1\r\nHost: h\r\nContent-Length: 2\r\n\r\nab" + GET
    )
    assert await response(reader, has_body=False) == (200, b"")
    assert await response(reader) == (200, b"POST /c\n")
    assert await response(reader) == (200, b"GET /a\n")
    writer.write(b"GET /d HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n")
    assert await response(reader) == (200, b"GET /d\n")
    assert await is_closed(reader)
    assert port.server.responses == {200: 4}


async def test_a_query_may_have_bytes_that_are_not_ascii(port):
    port.start()
    reader, _ = await port.call(GET.replace(b"/a", "/query?é=%41".encode()) * 2)
    assert [await response(reader) for _ in range(2)] == [(200, b"%C3%A9=%41\n")] * 2


async def test_a_caller_is_told_to_continue_only_if_its_body_is_wanted(port):
    port.start(body_bytes=5)
    expecting = POST + b"Expect: 100-continue\r\nTransfer-Encoding: chunked\r\n\r\n"
    reader, writer = await port.call(expecting)
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 100")
    writer.write(b"2\r\nab\r\n3\r\ncde\r\n0\r\n\r\n" + expecting.replace(b"/a", b"/unread"))
    assert (await response(reader), port.body) == ((200, b"POST /a\n"), b"abcde")
    assert await response(reader) == (200, b"POST /unread\n")
    assert await is_closed(reader)
    reader, _ = await port.call(POST + b"Expect: 100-continue\r\nContent-Length: 6\r\n\r\n")
    assert (await response(reader))[0] == 413


async def test_a_stream_ends_with_the_response_of_its_handler_or_with_its_caller(port):
    port.start()
    reader, writer = await port.call(GET.replace(b"/a", b"/stream?0"))
    await reader.readuntil(b"first\n")
    writer.close()
    await until(lambda: not port.server.connections)
    port.release.set()
    reader, _ = await port.call(GET.replace(b"/a", b"/stream?0"))
    assert (await reader.read()).endswith(b"first\n\r\nc\r\nGET /stream\n\r\n0\r\n\r\n")


async def test_a_stream_waits_for_a_slow_caller_and_then_ends(port):
    port.start(transfer_s=0.05)
    await port.call(GET.replace(b"/a", b"/stream?1000"))
    await until(lambda: port.server.responses and not port.server.connections)
    assert port.held < 100


LARGE_POST = POST + b"Content-Length: 100000\r\n\r\n"


@pytest.mark.parametrize("stalled", [LARGE_POST, GET.replace(b"/a", b"/large")])
async def test_a_caller_that_stalls_loses_its_memory_to_another_one(port, stalled, monkeypatch):
    monkeypatch.setattr("quorumlog.server.broker.response_memory.STALL_S", 30)
    port.start(memory_bytes=100_000, transfer_s=600)
    await port.call(stalled)
    await until(lambda: port.memory.used_bytes and port.memory._transfers)
    (slow,) = port.memory._transfers
    slow.since_s -= 30
    reader, _ = await port.call(LARGE_POST + bytes(100_000))
    assert await response(reader) == (200, b"POST /a\n")
    await until(lambda: (port.server.connections, port.memory.used_bytes) == (1, 0))


async def test_a_body_is_refused_while_handlers_have_all_memory(port):
    port.start(memory_bytes=100_000, memory_wait_s=0.01)
    request = LARGE_POST + bytes(100_000)
    await port.call(request.replace(b"/a", b"/held"))
    await until(lambda: port.held)
    assert (await response((await port.call(request))[0]))[0] == 503
    assert await response((await port.call(GET))[0]) == (200, b"GET /a\n")


async def test_a_target_can_be_absolute_and_follow_an_empty_line(port):
    port.start()
    reader, writer = await port.call()
    for target, body in [(b"HTTP://[::1]:80/query?a=/b", b"a=/b\n"), (b"http://h?a", b"GET /\n")]:
        writer.write(b"\r\nGET %s HTTP/1.1\r\nHost: h\r\n\r\n" % target)
        assert await response(reader) == (200, body)


async def test_a_target_can_have_the_scheme_https_with_tls(port, contexts):
    port.start(contexts[0])
    reader, _ = await port.call(b"GET https://h/a HTTP/1.1\r\nHost: h\r\n\r\n", **contexts[1])
    assert await response(reader) == (200, b"GET /a\n")


@pytest.mark.parametrize("sent", [GET, GET.replace(b"/a", b"/stream?0"), b"garbage\r\n\r\n"])
async def test_every_response_has_a_date(port, sent):
    port.start()
    before = datetime.datetime.now(datetime.UTC).replace(microsecond=0)
    reader, _ = await port.call(sent)
    date = (await reader.readuntil(b" GMT\r\n")).decode().partition("\r\nDate: ")[2]
    assert before <= parsedate_to_datetime(date) <= datetime.datetime.now(datetime.UTC)


def with_head_of(size_bytes):
    start = b"GET /a HTTP/1.1\r\nHost: h\r\nX: "
    return start + b"x" * (size_bytes - len(start) - 4) + b"\r\n\r\n"


REFUSED = {
    "garbage": (b"\x16\x03\x01 secret\r\n\r\n", 400),
    "no host": (b"GET /secret HTTP/1.1\r\n\r\n", 400),
    "two lengths": (POST + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n", 400),
    "an endless length": (POST + b"Content-Length: " + b"9" * 5000 + b"\r\n\r\n", 400),
    "length and chunks": (POST + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n", 400),
    "an unknown encoding": (POST + b"Transfer-Encoding: secret\r\n\r\n", 400),
    "chunks in HTTP/1.0": (b"POST /a HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n", 400),
    "two hosts": (b"GET /a HTTP/1.1\r\nHost: h\r\nHost: secret\r\n\r\n", 400),
    "an invalid host": (b"GET /a HTTP/1.1\r\nHost: h/secret\r\n\r\n", 400),
    "a user in the target": (b"GET http://secret@h/a HTTP/1.1\r\nHost: h\r\n\r\n", 400),
    "no host in the target": (b"GET http:///a HTTP/1.1\r\nHost: h\r\n\r\n", 400),
    "https in clear text": (b"GET https://h/a HTTP/1.1\r\nHost: h\r\n\r\n", 421),
    "a blank before a colon": (GET[:-2] + b"X : secret\r\n\r\n", 400),
    "a bare carriage return": (GET[:-2] + b"X: a\rsecret\r\n\r\n", 400),
    "a zero byte": (GET[:-2] + b"X: \0secret\r\n\r\n", 400),
    "another version": (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 505),
    "endless empty lines": (b"\r\n" * 150_000, 414),
    "a long head": (with_head_of(HttpLimits().head_bytes + 1), 431),
    "an endless line": (b"GET /" + b"x" * 300_000, 414),
    "a long body": (POST + b"Content-Length: 300000\r\n\r\n" + bytes(300_000), 413),
    "long chunks": (POST + b"Transfer-Encoding: chunked\r\n\r\nfffff\r\n" + bytes(99_000), 413),
}


@pytest.mark.parametrize("case", REFUSED)
async def test_a_bad_request_gets_a_status_and_ends_only_its_connection(port, case):
    port.start(body_bytes=64 * 1024)
    reader, _ = await port.call(REFUSED[case][0])
    status, body = await response(reader)
    assert (status, b"secret" in body) == (REFUSED[case][1], False)
    assert await is_closed(reader)
    reader, _ = await port.call(with_head_of(HttpLimits().head_bytes))
    assert await response(reader) == (200, b"GET /a\n")


@pytest.mark.parametrize("part", [GET[:-2], POST + b"Content-Length: 5\r\n\r\nab"])
async def test_a_request_that_arrives_too_slowly_is_refused(port, part):
    port.start(transfer_s=0.05)
    reader, _ = await port.call(part)
    assert (await response(reader))[0] == 408


async def test_the_last_response_arrives_whole_although_the_caller_is_slow(port):
    class Small(socket.socket):
        def accept(self):
            accepted, address = super().accept()
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
            return accepted, address

    port.start(kind=Small)
    reader, _ = await port.call(b"GET /medium HTTP/1.0\r\n\r\n")
    assert await response(reader) == (200, LARGE[:60_000])
    assert await is_closed(reader)
    await until(lambda: not port.server.connections)


async def test_an_idle_connection_is_closed(port):
    port.start(idle_s=0.02)
    reader, _ = await port.call()
    assert await is_closed(reader)


async def test_a_caller_that_does_not_read_its_response_is_disconnected(port):
    port.start(transfer_s=0.05)
    await port.call(GET.replace(b"/a", b"/large"))
    await until(lambda: port.server.responses and not port.server.connections)


@pytest.mark.parametrize("sent", [b"", GET[:-2], GET, GET.replace(b"/a", b"/large")])
async def test_callers_that_stall_do_not_keep_another_one_out(port, sent):
    port.start(connections=2, evict_after_s=0.1, transfer_s=600, idle_s=600)
    for _ in range(4):
        await port.call(sent)
    reader, _ = await port.call(GET)
    assert await response(reader) == (200, b"GET /a\n")
    assert port.server.connections <= 2


def open_sockets():
    targets = (os.path.realpath(f"/proc/self/fd/{each}") for each in os.listdir("/proc/self/fd"))
    return {target for target in targets if "socket:" in target}


async def test_callers_beyond_the_limit_wait_without_a_file_descriptor(port):
    port.start(connections=2, evict_after_s=600)
    before = open_sockets()
    readers = [(await port.call(b"GET /held HTTP/1.0\r\n\r\n"))[0] for _ in range(6)]
    await until(lambda: port.held == 2)
    assert len(open_sockets() - before) == len(readers) + 2
    port.release.set()
    assert [await response(each) for each in readers] == [(200, b"GET /held\n")] * 6


async def test_a_busy_connection_makes_way_only_if_another_caller_waits(port):
    port.start(connections=1, evict_after_s=600, yield_after_s=0)
    busy, writer = await port.call(GET * 2)
    assert [await response(busy) for _ in range(2)] == [(200, b"GET /a\n")] * 2
    waiting, _ = await port.call(GET)
    await until(lambda: port.server._is_crowded)
    writer.write(GET)
    assert b"Connection: close" in await busy.readuntil(b"GET /a\n")
    writer.close()
    assert await response(waiting) == (200, b"GET /a\n")


async def test_a_caller_is_not_evicted_while_its_request_waits_for_the_node(port):
    let_steps_take(1)
    port.start(connections=1, evict_after_s=0)
    head = POST.replace(b"/a", b"/held") + b"Transfer-Encoding: chunked\r\n\r\n"
    reader, _ = await port.call(head + b"1\r\nx\r\n" * 1000 + b"0\r\n\r\n")
    while not any(each._method for each in port.server._connections):
        await asyncio.sleep(0)
    await port.call(GET)
    port.release.set()
    assert await response(reader) == (200, b"POST /held\n")


async def test_a_full_server_closes_its_idle_connections_together_but_no_slow_one(port):
    port.start(connections=4, evict_after_s=600, transfer_s=600, idle_s=600)
    idle = [(await port.call(GET))[0] for _ in range(3)]
    for reader in idle:
        await response(reader)
    slow, writer = await port.call(POST + b"Expect: 100-continue\r\nContent-Length: 1\r\n\r\n")
    await slow.readuntil(b"\r\n\r\n")
    await until(lambda: all(each.waiting_since_s for each in port.server._connections))
    for each in port.server._connections:
        each.waiting_since_s -= 600
    assert await response((await port.call(GET))[0]) == (200, b"GET /a\n")
    await until(lambda: all(reader.at_eof() for reader in idle))
    writer.write(b"x")
    assert await response(slow) == (200, b"POST /a\n")


async def test_responses_that_are_ready_together_do_not_take_one_iteration(port):
    port.start()
    readers = [(await port.call(GET.replace(b"/a", b"/held")))[0] for _ in range(50)]
    await until(lambda: port.held == len(readers))
    port.release.set()
    while not port.server.responses:
        await asyncio.sleep(0)
    assert port.server.responses.total() <= MAX_MESSAGES
    assert {await response(each) for each in readers} == {(200, b"GET /held\n")}


async def test_the_server_continues_after_it_had_no_free_descriptor(port, monkeypatch):
    failures = [OSError(errno.EMFILE, "too many open files")] * 2

    class Exhausted(socket.socket):
        def accept(self):
            if failures:
                raise failures.pop()
            return super().accept()

    monkeypatch.setattr(server_module, "_RETRY_S", 0.01)
    port.start(kind=Exhausted)
    assert (await response((await port.call(GET))[0]), failures) == ((200, b"GET /a\n"), [])


async def test_a_caller_may_leave_before_its_response(port):
    port.start()
    _, writer = await port.call(GET.replace(b"/a", b"/held"))
    await until(lambda: port.held)
    await end(writer)
    port.release.set()
    await until(lambda: not port.server.connections)


async def test_a_bug_of_the_handler_is_a_status_and_is_logged_once(port):
    port.start()
    with capture_logs() as lines:
        reader, _ = await port.call(GET.replace(b"/a", b"/bug") * 2)
        assert [await response(reader) for _ in range(2)] == [
            (500, b"see the log of the node\n")
        ] * 2
    assert [each["event"] for each in lines] == ["http_request_failed"]


async def test_close_waits_for_the_response_to_a_request_in_progress(port):
    port.start()
    reader, _ = await port.call(GET.replace(b"/a", b"/held") + GET)
    await until(lambda: port.held)
    closing = asyncio.create_task(port.server.close())
    await until(lambda: all(each._is_stopping for each in port.server._connections))
    port.release.set()
    assert await response(reader) == (200, b"GET /held\n")
    assert await reader.read() == b""
    await closing


async def test_close_ends_all_connections(port, monkeypatch):
    monkeypatch.setattr("quorumlog._shared.net.http_server.server.STOP_S", 0.01)
    port.start()
    sent = (b"", GET[:5], GET.replace(b"/a", b"/held"))
    readers = [(await port.call(each))[0] for each in sent]
    await until(lambda: port.held and port.server.connections == 3)
    await port.server.close()
    assert port.server.connections == 0
    assert [await is_closed(each) for each in readers] == [True] * 3


async def test_with_tls_it_serves_only_encrypted_connections(port, contexts):
    port.start(contexts[0])
    reader, _ = await port.call(GET)
    with suppress(ConnectionResetError):
        assert not (await reader.read()).startswith(b"HTTP")
    reader, _ = await port.call(b"GET /large HTTP/1.0\r\n\r\n", **contexts[1])
    assert await response(reader) == (200, LARGE)
    reader, _ = await port.call(REFUSED["garbage"][0], **contexts[1])
    assert (await response(reader))[0] == 400


async def test_the_limits_include_tls_handshakes(port, contexts):
    port.start(contexts[0], connections=1, evict_after_s=0.01, transfer_s=600)
    silent, _ = await port.call()
    reader, _ = await port.call(GET, **contexts[1])
    assert await response(reader) == (200, b"GET /a\n")
    assert await is_closed(silent)
    await port.server.close()
    port.start(contexts[0], transfer_s=0.05)
    assert await is_closed((await port.call())[0])
