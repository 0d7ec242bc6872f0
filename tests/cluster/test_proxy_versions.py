"""The configurations of the manual work with old and new versions of the proxies.

Unlike those of ``test_proxies.py``, these tests are quick, and the proxy has a name that the
certificates of the nodes lack.
"""

import asyncio
import re
import subprocess
from contextlib import AsyncExitStack, closing

import grpc
import pytest

from quorumlog import Tls
from quorumlog._shared.net.channels import CLIENT_OPTIONS, open_channel
from quorumlog._shared.net.tls.certificates import Certificates
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.testing import Cluster
from quorumlog.testing.ports import text_of
from support.certificates import Issuer, settings_of
from support.grpc_stubs import stubs_of
from support.permissions import token_settings
from support.proxies import NEWEST_PROXIES, PROXIES, program_of, running_proxy

NAME = "localhost"
OVER_HTTP2 = [kind for kind in PROXIES + NEWEST_PROXIES if re.match(r"(nginx|HAProxy), HTTP", kind)]
NEWEST_NGINX, NEWEST_HAPROXY = "nginx, HTTP/2 (newest)", "HAProxy, HTTP/2 (newest)"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The addresses of a cluster, and the files of its proxy."""
    directory = tmp_path_factory.mktemp("tls")
    issuer = Issuer(directory / "ca")
    settings = settings_of(issuer.node) | token_settings(directory)
    with Cluster(nodes=1, stream_port=0, **settings) as cluster:
        yield cluster.servers, issuer.issue("proxy", NAME)


async def call_by_name(site, kind, edit=str):
    """Return the id of a new producer."""
    servers, files = site
    certificates = Certificates(Tls(ca=files.ca))
    with running_proxy(kind, servers, files, edit) as address:
        named = address.replace("127.0.0.1", NAME)
        async with open_channel(named, CLIENT_OPTIONS, certificates) as channel:
            records = stubs_of(pb.DESCRIPTOR)["RecordsStub"](channel)
            return (await records.NewProducer(pb.NewProducerRequest(), timeout=30)).producer_id


@pytest.mark.parametrize(
    ("kind", "lowest"), [(NEWEST_NGINX, (1, 25, 1)), (NEWEST_HAPROXY, (3, 3, 0))]
)
def test_the_newest_programs_are_those_whose_behavior_has_changed(kind, lowest):
    banner = subprocess.check_output([program_of(kind), "-v"], stderr=subprocess.STDOUT, text=True)
    version = re.search(r"(\d+)\.(\d+)\.?(\d*)", banner)
    assert tuple(int(part or 0) for part in version.groups()) >= lowest


@pytest.mark.parametrize("kind", OVER_HTTP2)
async def test_a_call_to_the_name_of_the_proxy_reaches_a_node(site, kind):
    assert await call_by_name(site, kind)


async def test_the_directive_http2_ends_the_warning_of_nginx(site, capfd):
    def with_directive(text):
        return text.replace(" http2 ssl;", " ssl; http2 on;")

    assert await call_by_name(site, NEWEST_NGINX, with_directive)
    assert "deprecated" not in capfd.readouterr().err
    assert await call_by_name(site, NEWEST_NGINX)
    assert "deprecated" in capfd.readouterr().err


@pytest.mark.parametrize("kind", OVER_HTTP2)
async def test_the_proxy_verifies_the_name_in_the_certificate_of_a_node(site, kind):
    def with_another_name(text):
        """Without retries and health checks, the call itself fails, and at once."""
        text = text.replace("option redispatch 1", "retries 0").replace(" check inter", " inter")
        return text.replace("node.quorumlog.internal", "other.quorumlog.internal")

    with pytest.raises(grpc.aio.AioRpcError, match=r"status: 50[23]"):
        await call_by_name(site, kind, with_another_name)


@pytest.mark.parametrize("kind", ["HAProxy, TCP", "HAProxy, TCP (newest)"])
async def test_haproxy_gives_each_new_connection_to_the_next_node(kind):
    def with_one_thread(text):
        """Several threads could handle the connections out of order."""
        return "global\n    nbthread 1\n" + text

    def tell_address(reader, writer):
        with closing(writer):
            writer.write(text_of(writer.get_extra_info("sockname")).encode())

    async def chosen_by(proxy):
        reader, writer = await asyncio.open_connection(*proxy.split(":"))
        with closing(writer):
            return (await reader.read()).decode()

    async with AsyncExitStack() as stack:
        servers = []
        for _ in range(3):
            server = await asyncio.start_server(tell_address, "127.0.0.1")
            await stack.enter_async_context(server)
            servers.append(text_of(server.sockets[0].getsockname()))
        proxy = stack.enter_context(running_proxy(kind, servers, edit=with_one_thread))
        chosen = [await chosen_by(proxy) for _ in range(13)]
    # The first one can overtake the connection with which `running_proxy` has tried the port.
    assert sorted(chosen[1:4]) == sorted(servers)
    assert chosen[1:] == chosen[1:4] * 4
