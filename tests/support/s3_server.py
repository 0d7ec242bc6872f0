"""A real S3 server for tests, SeaweedFS, behind a proxy that can delay and fail its requests.

A test is skipped if the program ``weed`` is neither on the PATH nor in ``.cache/s3``.
"""

import http.client
import json
import os
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import obstore
import pytest
from obstore.store import S3Store

from quorumlog.testing.ports import HOST, reserve_port

BUCKET = "quorumlog"
_OWN = Path(__file__).parents[2] / ".cache/s3/bin"
_KEY, _SECRET = "test-key", "test-secret"
_START_S = 90


class S3Server:
    def __init__(self, port):
        self.port = port

    def environment(self, port=None):
        """Always with credentials: without them, obstore would ask the machine's cloud for some."""
        return {
            "AWS_ENDPOINT_URL": f"http://{HOST}:{port or self.port}",
            "AWS_ACCESS_KEY_ID": _KEY,
            "AWS_SECRET_ACCESS_KEY": _SECRET,
            "AWS_REGION": "us-east-1",
        }

    def new_url(self):
        return f"s3://{BUCKET}/{os.urandom(4).hex()}"

    def store(self, url=f"s3://{BUCKET}"):
        """obstore's own client."""
        return S3Store.from_url(
            url,
            endpoint=f"http://{HOST}:{self.port}",
            access_key_id=_KEY,
            secret_access_key=_SECRET,
            region="us-east-1",
            client_options={"allow_http": True},
            retry_config={"max_retries": 0},
        )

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


@contextmanager
def running_s3():
    weed = shutil.which("weed") or shutil.which("weed", path=_OWN)
    if weed is None:
        pytest.skip("SeaweedFS is not installed")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="s3-")))
        identity = {
            "name": "test",
            "credentials": [{"accessKey": _KEY, "secretKey": _SECRET}],
            "actions": ["Admin", "Read", "Write", "List"],
        }
        (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
        ports = {
            f"{part}.port{kind}": stack.enter_context(reserve_port()).getsockname()[1]
            for part in ("master", "volume", "filer", "s3")
            for kind in ("", ".grpc")
        }
        command = [
            *(weed, "server", f"-dir={folder}", f"-ip={HOST}", f"-ip.bind={HOST}", "-s3"),
            *(f"-{name}={port}" for name, port in ports.items()),
            *(f"-s3.config={folder}/s3.json", "-s3.port.iceberg=0", "-master.telemetry=false"),
            *(f"-s3.localSocket={folder}/s3.sock", f"-filer.localSocket={folder}/filer.sock"),
            *("-master.peers=none", "-master.volumeSizeLimitMB=512", "-volume.max=100"),
        ]
        output = stack.enter_context((folder / "output").open("w"))
        process = stack.enter_context(
            subprocess.Popen(command, cwd=folder, stdout=output, stderr=output)
        )
        stack.callback(process.kill)
        server = S3Server(ports["s3.port"])
        _wait_until_writable(server, process, folder / "output")
        yield server


def _wait_until_writable(server, process, output):
    deadline_s = time.monotonic() + _START_S
    while process.poll() is None and time.monotonic() < deadline_s:
        with suppress(OSError, obstore.exceptions.BaseError):
            socket.create_connection((HOST, server.port)).close()
            # The first write of an administrator creates the bucket.
            obstore.put(server.store(), "ready", b"ready")
            return
        time.sleep(0.1)
    raise RuntimeError(f"SeaweedFS does not serve: {output.read_text()[-2000:]}")
