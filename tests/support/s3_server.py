"""A real S3 server for tests, behind a proxy that can delay and fail its requests."""

import hashlib
import http.client
import subprocess
import threading
import time
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from quorumlog.testing.ports import HOST
from support.seaweedfs import S3Server, find_seaweedfs, running_seaweedfs

_PIECE_BYTES = 16 * 1024


@contextmanager
def running_s3():
    weed = find_seaweedfs() or pytest.skip("SeaweedFS is not installed")
    with running_seaweedfs(weed) as server:
        yield _WithProxy(server.port)


class _WithProxy(S3Server):
    def request(self, method, path, body="", header="Accept: */*"):
        """Send a request that obstore does not have. Return the status and the text."""
        variables = self.environment()
        user = f"{variables['AWS_ACCESS_KEY_ID']}:{variables['AWS_SECRET_ACCESS_KEY']}"
        digest = hashlib.sha256(body.encode()).hexdigest()
        command = [
            *("curl", "--silent", "--noproxy", "*", "--request", method, "--data-binary", body),
            *("--aws-sigv4", "aws:amz:us-east-1:s3", "--user", user, "--write-out", "%{http_code}"),
            *("--header", f"x-amz-content-sha256: {digest}", "--header", header),
            *("--header", "Content-Type: application/xml", f"http://{HOST}:{self.port}/{path}"),
        ]
        output = subprocess.check_output(command, text=True, timeout=60)
        return int(output[-3:]), output[:-3]

    @contextmanager
    def proxy(self):
        with FaultyProxy(self.port) as proxy:
            threading.Thread(target=proxy.serve_forever, args=(0.05,), daemon=True).start()
            try:
                yield proxy
            finally:
                proxy.is_closed.set()
                proxy.shutdown()


class FaultyProxy(ThreadingHTTPServer):
    """
    Attributes:
        fault: is called with the method and the path. It returns None, a status to answer with, a
            pair of a status and a code of S3, ``"lose"`` (carry the request out, and close the
            connection), ``"close"``, ``"hang"`` (never answer) or ``"stall"`` (stop in the middle
            of the answer).
        header_fault: the same, but is called with the method and the headers.
        delay_s: precedes each request.
        piece_s: the time that each 16 KiB of a body take, in both directions.
    """

    def __init__(self, target):
        super().__init__((HOST, 0), _Forward)
        self.target = target
        self.port = self.server_address[1]
        self.delay_s = 0.0
        self.fault = lambda _method, _path: None
        self.header_fault = lambda _method, _headers: None
        self.piece_s = 0.0
        self.requests = []
        self.is_closed = threading.Event()

    def handle_error(self, request, client_address):
        """Clients are killed in the middle of requests."""


class _Forward(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def forward(self):
        size_bytes = int(self.headers.get("Content-Length", 0))
        body = b"".join(self.rfile.read(len(piece)) for piece in self._pieces(size_bytes))
        self.server.requests.append((self.command, self.path))
        time.sleep(self.server.delay_s)
        fault = self.server.fault(self.command, self.path)
        fault = fault or self.server.header_fault(self.command, self.headers)
        if fault in (None, "lose", "stall"):
            status, headers, answer = self._ask_target(body)
        elif isinstance(fault, tuple):
            status, code = fault
            headers, answer = [], f"<Error><Code>{code}</Code></Error>".encode()
        else:
            status, headers, answer = fault, [], b""
        if fault not in ("lose", "close", "hang"):
            self.send_response_only(status)
            for header in (*headers, ("Content-Length", str(len(answer)))):
                self.send_header(*header)
            self.end_headers()
            for piece in self._pieces(len(answer) // 2 if fault == "stall" else len(answer)):
                self.wfile.write(answer[piece.start : piece.stop])
        if fault in ("hang", "stall"):
            self.server.is_closed.wait()
        if isinstance(fault, str):
            self.close_connection = True

    def _ask_target(self, body):
        with closing(http.client.HTTPConnection(HOST, self.server.target, timeout=60)) as target:
            target.request(self.command, self.path, body, dict(self.headers))
            response = target.getresponse()
            framing = ("transfer-encoding", "content-length", "connection")
            headers = [each for each in response.getheaders() if each[0].lower() not in framing]
            return response.status, headers, response.read()

    def _pieces(self, size_bytes):
        """Yield the ranges of a body at the pace of the link."""
        step = _PIECE_BYTES if self.server.piece_s else max(size_bytes, 1)
        for start in range(0, size_bytes, step):
            # The client is a native library with its own clock, so the link has to be really slow.
            time.sleep(self.server.piece_s)
            yield range(start, min(start + step, size_bytes))

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward

    def log_message(self, *_):
        pass
