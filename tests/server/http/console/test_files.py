"""How a node serves the files of the console. `make console` tests them in a browser."""

import asyncio
import posixpath
import re
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
from structlog.testing import capture_logs

from quorumlog.server.http.console import files
from quorumlog.server.node.ports.http_port import console_url
from support.scrapes import get, node_in

STATIC = Path(files.__file__).with_name("static")


def load(url):
    with build_opener(ProxyHandler({})).open(url) as response:
        return response.url, response.headers, response.read()


async def test_a_node_serves_the_page_and_all_that_it_refers_to_and_nothing_else(tmp_path):
    with capture_logs() as logs:
        async with node_in(tmp_path) as node:
            address = node.http_address
            (logged,) = (each["console"] for each in logs if each["event"] == "node_started")
            for path in ("/", "/console"):
                url, _, _ = await asyncio.to_thread(load, f"http://{address}{path}")
                assert url == logged == f"http://{address}/console/"

            names = ["index.html"]
            for name in names:
                _, headers, body = await asyncio.to_thread(load, logged + name)
                assert body == (STATIC / name).read_bytes()
                assert name.endswith(".js") == (headers.get_content_type() == "text/javascript")
                (policy,) = headers.get_all("Content-Security-Policy")
                assert "frame-ancestors 'none'" in policy
                assert "require-trusted-types-for 'script'" in policy
                assert set(re.findall("'(.*?)'", policy)) == {"none", "self", "script"}
                for each in re.findall(
                    r'(?:src=|href=|from )"(.*?)";?(?:>|$)', body.decode(), re.M
                ):
                    path = posixpath.normpath(posixpath.join(posixpath.dirname(name), each))
                    if path not in names:
                        names.append(path)
            assert len(names) == len([*STATIC.rglob("*.*")]) - len([*STATIC.rglob("*.d.ts")])

            for path in ("../files.py", "%2e%2e/files.py", "lib", "lib/types.d.ts", "/main.js"):
                assert (await get(address, f"/console/{path}"))[0] == 404
            assert (await get(address, "/console/", "POST"))[0] == 405


async def test_a_node_without_the_api_logs_no_console(tmp_path):
    with capture_logs() as logs:
        async with node_in(tmp_path, http_api="off"):
            assert [each["console"] for each in logs if each["event"] == "node_started"] == [""]


@pytest.mark.parametrize(
    ("address", "has_tls", "url"),
    [
        ("[::1]:7480", False, "http://[::1]:7480/console/"),
        ("0.0.0.0:7480", True, "https://node-1.example:7480/console/"),
    ],
)
def test_the_url_has_a_host_that_a_browser_can_reach(address, has_tls, url):
    assert console_url(address, "node-1.example:7400", has_tls) == url
