"""The HTTP port of a node with certificates."""

import asyncio
import ssl

import pytest

from quorumlog import AsyncClient, Tls, Unavailable
from quorumlog._shared.net.addresses import parse_address
from support.certificates import settings_of, trusting
from support.openssl import OpenSsl
from support.scrapes import node_in


def context_of(trusted: Tls, shown: Tls | None = None) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=trusted.ca)
    if shown is not None:
        context.load_cert_chain(shown.cert, shown.key)
    return context


async def status_of(address: str, path: str, context: ssl.SSLContext | None) -> int | None:
    """None: the node has ended the connection without a response."""
    try:
        reader, writer = await asyncio.open_connection(*parse_address("http", address), ssl=context)
        try:
            writer.write(f"GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
            line = await reader.readline()
        finally:
            writer.transport.abort()
    except OSError:
        return None
    return int(line.split()[1]) if line.startswith(b"HTTP/") else None


async def test_metrics_need_a_certificate_and_probes_do_not(tmp_path, ours, foreign):
    async with node_in(tmp_path / "data", **settings_of(ours.node)) as node:
        callers = {
            "client": context_of(ours.client, ours.client),
            "anonymous": context_of(ours.client),
            "foreign": context_of(ours.client, foreign.client),
            "clear text": None,
        }
        found = {
            name: [await status_of(node.http_address, path, how) for path in ("/metrics", "/livez")]
            for name, how in callers.items()
        }
    assert found == {
        "client": [200, 200],
        "anonymous": [401, 200],
        "foreign": [None, None],
        "clear text": [None, None],
    }


@pytest.mark.long
async def test_a_node_with_an_intermediate_authority_refuses_the_clients_of_its_sibling(tmp_path):
    openssl, clients = OpenSsl(tmp_path), []
    root = openssl.issue("authority", "root")
    for name in ("ours", "sibling"):
        openssl.issue("authority", name, "root")
        clients.append(trusting(openssl.issue("client", f"{name}-client", name), root))
        chain = openssl.read(f"{name}-client.pem", f"{name}.pem", "root.pem")
        (tmp_path / f"{name}-client.pem").write_bytes(chain)
    own = openssl.issue("node", "node", "ours")
    (tmp_path / "node.pem").write_bytes(openssl.read("ours.pem", "node.pem"))
    async with node_in(tmp_path / "data", **settings_of(own)) as node:
        contexts = [context_of(root, each) for each in clients]
        assert [await status_of(node.http_address, "/metrics", c) for c in contexts] == [200, None]
        async with AsyncClient(node.address, tls=clients[0]) as client:
            assert await client.list_topics() == []
        async with AsyncClient(node.address, tls=clients[1], connect_timeout_s=0.3) as client:
            with pytest.raises(Unavailable):
                await client.list_topics()


@pytest.mark.parametrize("mode", ["accept", "prefer"])
async def test_the_port_stays_in_clear_text_while_the_node_accepts_that(tmp_path, ours, mode):
    async with node_in(tmp_path / "data", tls_mode=mode, **settings_of(ours.node)) as node:
        assert await status_of(node.http_address, "/metrics", None) == 200
