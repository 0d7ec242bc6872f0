"""A real S3 server for tests, behind a proxy that can delay and fail its requests."""

import http.client
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from bench.s3_server import S3Server, find_seaweedfs, running_seaweedfs
from quorumlog.testing.ports import HOST


@contextmanager
def running_s3():
    weed = find_seaweedfs() or pytest.skip("SeaweedFS is not installed")
    with running_seaweedfs(weed) as server:
        yield _WithProxy(server.port)


class _WithProxy(S3Server):
    @contextmanager
    def proxy(self):
        with FaultyProxy(self.port) as proxy:
            threading.Thread(target=proxy.serve_forever, args=(0.05,), daemon=True).start()
            try:
                yield proxy
            finally:
                proxy.shutdown()


class FaultyProxy(ThreadingHTTPServer):
    """``fault(method, path)`` returns None, a status to answer with, ``"lose"`` (carry the request
    out, and close the connection) or ``"close"``. ``delay_s`` precedes each request."""

    def __init__(self, target):
        super().__init__((HOST, 0), _Forward)
        self.target = target
        self.port = self.server_address[1]
        self.delay_s = 0.0
        self.fault = lambda _method, _path: None
        self.requests = []

    def handle_error(self, request, client_address):
        """Clients are killed in the middle of requests."""


class _Forward(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def forward(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.command, self.path))
        time.sleep(self.server.delay_s)
        fault = self.server.fault(self.command, self.path)
        status, headers, answer = fault, [("Content-Length", "0")], b""
        if fault in (None, "lose"):
            target = http.client.HTTPConnection(HOST, self.server.target, timeout=60)
            target.request(self.command, self.path, body, dict(self.headers))
            response = target.getresponse()
            status, answer = response.status, response.read()
            framing = ("transfer-encoding", "content-length", "connection")
            headers = [each for each in response.getheaders() if each[0].lower() not in framing]
            headers.append(("Content-Length", str(len(answer))))
            target.close()
        if fault in ("lose", "close"):
            self.close_connection = True
            return
        self.send_response_only(status)
        for header in headers:
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(answer)

    do_GET = do_PUT = do_POST = do_DELETE = forward

    def log_message(self, *_):
        pass
