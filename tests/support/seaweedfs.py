"""Runs a real S3 server on loopback: SeaweedFS, from the PATH or from ``.cache/s3``."""

import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import obstore
from obstore.exceptions import BaseError
from obstore.store import S3Store

from quorumlog.testing.ports import HOST, reserve_port

BUCKET: Final = "quorumlog"
_OWN: Final = Path(__file__).parents[2] / ".cache/s3/bin"
_KEY, _SECRET = "test-key", "test-secret"
_START_S: Final = 90


class S3Server:
    def __init__(self, port: int) -> None:
        self.port = port

    def environment(self, port: int | None = None) -> dict[str, str]:
        """Always with credentials: without them, obstore would ask the machine's cloud for some."""
        return {
            "AWS_ENDPOINT_URL": f"http://{HOST}:{port or self.port}",
            "AWS_ACCESS_KEY_ID": _KEY,
            "AWS_SECRET_ACCESS_KEY": _SECRET,
            "AWS_REGION": "us-east-1",
        }

    def new_url(self) -> str:
        return f"s3://{BUCKET}/{os.urandom(4).hex()}"

    def store(self, url: str = f"s3://{BUCKET}") -> S3Store:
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


def find_seaweedfs() -> str | None:
    return shutil.which("weed") or shutil.which("weed", path=_OWN)


@contextmanager
def running_seaweedfs(weed: str) -> Iterator[S3Server]:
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


def _wait_until_writable(
    server: S3Server, process: "subprocess.Popen[bytes]", output: Path
) -> None:
    deadline_s = time.monotonic() + _START_S
    while process.poll() is None and time.monotonic() < deadline_s:
        with suppress(OSError, BaseError):
            socket.create_connection((HOST, server.port)).close()
            # The first write of an administrator creates the bucket.
            obstore.put(server.store(), "ready", b"ready")
            return
        time.sleep(0.1)  # the port opens before the server accepts writes
    raise RuntimeError(f"SeaweedFS does not serve: {output.read_text()[-2000:]}")
