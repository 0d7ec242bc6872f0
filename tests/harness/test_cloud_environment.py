"""A client of a cloud store that a test has not configured stays on loopback."""

import asyncio
import os
from unittest.mock import patch
from urllib.parse import urlsplit

import pytest

from quorumlog.errors import Unavailable
from support.cloud_environment import HOST, MADE_UP, point_at

_IN_REQUEST = {"s3": f"Credential={MADE_UP}/", "az": f"SharedKey {MADE_UP}:", "gs": "GET /bucket/"}


def test_the_session_has_made_up_credentials_and_nothing_of_the_developer():
    expected = os.environ | {"AWS_SESSION_TOKEN": "own", "AWS_ENDPOINT_URL_S3": "own"}
    point_at(expected, urlsplit(os.environ["AWS_ENDPOINT_URL"]).port)
    assert sorted(name for name in expected if expected[name] != os.environ.get(name)) == []


@pytest.mark.parametrize("scheme", _IN_REQUEST)
async def test_the_variables_lead_each_client_to_their_port(scheme):
    from quorumlog._shared.net.buckets.cloud import CloudBucket

    requests = []

    async def refuse(reader, writer):
        requests.append((await reader.readuntil(b"\r\n\r\n")).decode())
        writer.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(refuse, HOST, 0) as server:
        port = server.sockets[0].getsockname()[1]
        with patch.dict(os.environ):
            point_at(os.environ, port)
            # If a later obstore ignored a variable, its request would still end at this server.
            proxy = f"http://{HOST}:{port}"
            os.environ.update(HTTP_PROXY=proxy, HTTPS_PROXY=proxy, NO_PROXY=HOST)
            bucket = CloudBucket(f"{scheme}://bucket")
        with pytest.raises(Unavailable, match="403"):
            await bucket.get("a")
    assert len(requests) == 1
    assert _IN_REQUEST[scheme] in requests[0]
