"""Connections whose other end is gone, and those whose other end is only busy."""

import asyncio
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from quorumlog._shared.net.tcp_streams.connection import TcpConnection

pytestmark = pytest.mark.slow

LIMIT_S = 15


def test_silent_streams_and_http_callers_are_noticed():
    if not (shutil.which("unshare") and shutil.which("ip")):
        pytest.skip("there is no unshare or ip command")
    script = Path(__file__).parents[3] / "support" / "silent_network.py"
    # With a margin for a busy machine. The kernel alone takes 15 minutes.
    command = ["unshare", "--net", sys.executable, script, str(2 * LIMIT_S)]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.stderr.startswith("unshare"):
        pytest.skip(f"there can be no namespaces here: {done.stderr.strip()}")
    assert done.returncode == 0, done.stderr


async def test_a_process_that_is_too_busy_to_read_keeps_its_connection():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        _, connection = await asyncio.get_running_loop().create_connection(
            lambda: TcpConnection(1), *listening.getsockname()
        )
        await connection.send(bytes(16 << 20))
        await asyncio.wait([connection.lost], timeout=LIMIT_S)
        assert not connection.is_closed
        assert not connection.is_writable
        connection.close()
        await connection.lost
