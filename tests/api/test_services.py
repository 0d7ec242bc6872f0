"""The layer beneath all connections."""

import subprocess
import sys

import pytest

from quorumlog.broker.access.callers import LOCAL_CALLER
from quorumlog.errors import InvalidArgument


def test_the_services_load_neither_grpc_nor_tls_nor_gossip():
    program = (
        "import sys, quorumlog.api.services, quorumlog.broker.broker, quorumlog.broker.controller\n"
        "print(*sys.modules)"
    )
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    slow = ("grpc", "google.rpc", "quorumlog.discovery", "quorumlog.net.tls.certificates")
    assert [name for name in loaded if name.startswith(slow)] == []


@pytest.mark.parametrize("name", ["Produce", "ProduceStream"])
async def test_produce_requests_have_their_own_decoder(cluster, name):
    async def receive():
        return b"\xff"

    method = cluster.services.methods[f"/quorumlog.v1.Log/{name}"]
    call = (
        method.stream(receive, None, LOCAL_CALLER)
        if method.is_stream
        else method.unary(b"\xff", LOCAL_CALLER)
    )
    with pytest.raises(InvalidArgument, match="not a valid produce request"):
        await call
