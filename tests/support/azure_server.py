"""Azurite, Microsoft's emulator of Azure Blob Storage, on loopback."""

import base64
import hmac
import http.client
import os
import subprocess
import tempfile
from contextlib import ExitStack, closing, contextmanager
from email.utils import formatdate
from pathlib import Path

import pytest

from quorumlog.testing.ports import HOST, reserve_port
from support.waiting import wait_for

_PROGRAM = Path(__file__).parents[2] / ".cache/azurite/node_modules/.bin/azurite-blob"
_ACCOUNT = "quorumlog"
_KEY = base64.b64encode(b"test-key").decode()
_CONTAINER = "objects"


@contextmanager
def running_azure():
    if not _PROGRAM.exists():
        pytest.skip("Azurite is not installed")
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="azure-"))
        server = AzureServer(stack.enter_context(reserve_port()).getsockname()[1])
        command = [
            *(_PROGRAM, "--blobHost", HOST, "--blobPort", str(server.port), "--location", folder),
            *("--disableTelemetry", "--silent"),
        ]
        environment = os.environ | {"AZURITE_ACCOUNTS": f"{_ACCOUNT}:{_KEY}"}
        process = stack.enter_context(subprocess.Popen(command, cwd=folder, env=environment))
        stack.callback(process.kill)
        wait_for("Azurite", server.create_container, 90)
        yield server


class AzureServer:
    def __init__(self, port):
        self.port = port

    def environment(self, port=None):
        """Always with a key: without one, obstore would ask the machine's cloud for credentials."""
        return {
            "AZURE_STORAGE_ENDPOINT": f"http://{HOST}:{port or self.port}/{_ACCOUNT}",
            "AZURE_STORAGE_ACCOUNT_NAME": _ACCOUNT,
            "AZURE_STORAGE_ACCOUNT_KEY": _KEY,
        }

    def new_url(self):
        return f"az://{_CONTAINER}/{os.urandom(4).hex()}"

    def create_container(self):
        """Return False while the server does not listen."""
        try:
            return self._put(_CONTAINER, "restype", "container", {}) == 201
        except ConnectionRefusedError:
            return False

    def set_tier(self, url, tier):
        """Move an object to the tier ``Archive`` or ``Hot``, as a rule of the account does."""
        status = self._put(url.removeprefix("az://"), "comp", "tier", {"x-ms-access-tier": tier})
        assert status in (200, 202)

    def _put(self, path, parameter, value, headers):
        """Send a request that obstore does not have, signed with the account's shared key."""
        path = f"/{_ACCOUNT}/{path}"
        headers = headers | {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
        standard_headers = [""] * 11
        own_headers = [f"{name}:{text}" for name, text in sorted(headers.items())]
        resource = [f"/{_ACCOUNT}{path}", f"{parameter}:{value}"]
        signed = "\n".join(["PUT", *standard_headers, *own_headers, *resource])
        signature = hmac.digest(base64.b64decode(_KEY), signed.encode(), "sha256")
        headers["Authorization"] = f"SharedKey {_ACCOUNT}:{base64.b64encode(signature).decode()}"
        with closing(http.client.HTTPConnection(HOST, self.port, timeout=60)) as connection:
            connection.request("PUT", f"{path}?{parameter}={value}", headers=headers)
            return connection.getresponse().status
