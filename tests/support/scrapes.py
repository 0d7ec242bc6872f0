"""Nodes with an HTTP port in the process of a test, and their metrics."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from quorumlog import Node, NodeConfig
from quorumlog._shared.net.addresses import parse_address


def node_in(directory: Path, **settings: Any) -> Node:
    defaults = {
        **dict.fromkeys(("listen", "gossip", "http"), "127.0.0.1:0"),
        "disk_reserve_bytes": 0,
    }
    if "bootstrap_expect" not in settings:
        # A single node waits for its election timeout before it leads.
        defaults |= {"election_timeout_ms": 50, "heartbeat_ms": 10}
    return Node(NodeConfig(data_dir=directory, **defaults | settings))


@asynccontextmanager
async def three_nodes(directory: Path, **settings: Any) -> AsyncIterator[list[Node]]:
    async with AsyncExitStack() as stack:
        nodes: list[Node] = []
        for name in "abc":
            join = tuple(each.gossip_address for each in nodes)
            node = node_in(directory / name, name=name, bootstrap_expect=3, join=join, **settings)
            nodes.append(await stack.enter_async_context(node))
        for node in nodes:
            await node.wait_ready(30)
        yield nodes


async def get(
    address: str, path: str, method: str = "GET", headers: Sequence[str] = ()
) -> tuple[int, str]:
    """Return the status and the body."""
    reader, writer = await asyncio.open_connection(*parse_address("address", address))
    try:
        writer.write("\r\n".join([f"{method} {path} HTTP/1.0", *headers, "", ""]).encode())
        head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    finally:
        writer.close()
        await writer.wait_closed()
    return int(head.split()[1]), body.decode()


class Scrape:
    """Metrics in the text format. Names are without the prefix ``quorumlog_``."""

    def __init__(self, text: str) -> None:
        self.text = text
        families = text_string_to_metric_families(text)
        self.samples = [sample for family in families for sample in family.samples]

    def matching(self, name: str, /, **labels: str) -> list[Any]:
        return [
            each
            for each in self.samples
            if each.name.removeprefix("quorumlog_") == name
            and labels.items() <= each.labels.items()
        ]

    def __call__(self, name: str, /, **labels: str) -> float | None:
        """The sum of the series that have these labels. None: there is none."""
        found = self.matching(name, **labels)
        return sum(each.value for each in found) if found else None

    def by(self, label: str, name: str) -> dict[str, float]:
        return {each.labels[label]: each.value for each in self.matching(name)}


async def scrape(*nodes: Node) -> Scrape:
    """The metrics of all ``nodes``. None of their parts may have failed."""
    responses = await asyncio.gather(*(get(node.http_address, "/metrics") for node in nodes))
    assert {status for status, _ in responses} == {200}
    found = Scrape("".join(text for _, text in responses))
    assert found("scrape_failures_total") == 0
    return found


async def scrape_until(condition: Any, *nodes: Node) -> Scrape:
    async with asyncio.timeout(30):
        while not condition(found := await scrape(*nodes)):
            await asyncio.sleep(0.05)
    return found
