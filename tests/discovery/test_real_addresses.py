"""Members that listen on 0.0.0.0 and advertise the address of a network interface.

HashiCorp's memberlist then sends its IPv4 address in 16 bytes, and compares the bytes that it
receives. On loopback, where each member needs an explicit address, it sends 4.
"""

import asyncio
import base64
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from quorumlog.discovery.wire.tags import encode_tags
from support.faults.namespaces import Namespaces, NotPossible
from support.gossip_process import MemberProcess
from support.key_files import base64_key, write_key_file
from support.memberlist_member import BUILD_LIMIT_S, MemberlistMember, built_member, start_member
from support.serf_agent import SERF, Agent, needs_serf

pytestmark = pytest.mark.timeout(BUILD_LIMIT_S + 120)

KEY = bytes(range(32))
PORT = 7946


@pytest.fixture(scope="module")
def network() -> Iterator[Namespaces]:
    """Two network namespaces for nodes, and three for other programs. Skips the test if there are
    none."""
    try:
        with Namespaces(5) as namespaces:
            yield namespaces
    except NotPossible as why:
        pytest.skip(str(why))


async def start_nodes(stack: AsyncExitStack, network: Namespaces, *options: str) -> list[str]:
    """Start the nodes ``one`` and ``two``, and return their addresses."""
    addresses = [f"{network.address(number)}:{PORT}" for number in range(2)]
    for number, name in enumerate(("one", "two")):
        member = await MemberProcess.start(
            name,
            addresses[:number],
            f"--bind={addresses[number]}",
            *options,
            launcher=network.launcher(number),
        )
        stack.push_async_callback(member.stop)
    await member.sees(["one", "two"])
    return addresses


async def start_agent(
    stack: AsyncExitStack, name: str, launcher: Sequence[str], log: Path, *options: str
) -> Agent:
    """Start ``serf agent`` with a name and a member to join."""
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_exec(
            *(*launcher, str(SERF), "agent", f"-node={name}", *options),
            stdout=output,
            stderr=asyncio.subprocess.STDOUT,
        )

    async def stop() -> None:
        if process.returncode is None:
            process.kill()
        await process.wait()

    stack.push_async_callback(stop)
    return Agent(process, "", "127.0.0.1:7373", launcher)


@needs_serf
@pytest.mark.parametrize("encrypted", [False, True], ids=["plain", "encrypted"])
@pytest.mark.slow
async def test_agents_without_advertised_address_see_no_conflict(
    stack: AsyncExitStack, network: Namespaces, tmp_path: Path, encrypted: bool
) -> None:
    keys = tmp_path / "keys.json"
    write_key_file(keys, KEY)
    nodes = await start_nodes(stack, network, *([f"--keys={keys}"] if encrypted else []))
    agents: dict[str, Agent] = {}
    logs = {name: tmp_path / f"{name}.log" for name in ("a", "b", "c")}
    for number, (name, log) in enumerate(logs.items(), start=2):
        agents[name] = await start_agent(
            stack,
            name,
            network.launcher(number),
            log,
            f"-join={nodes[number % 2]}",
            *([f"-encrypt={base64_key(KEY)}"] if encrypted else []),
        )
    for agent in agents.values():
        for name in ("one", "two", *agents):
            await agent.until(name, "alive")

    # New tags are broadcast, and most agents get them from a node.
    for number, (name, changed) in enumerate(agents.items(), start=2):
        await changed.run("tags", "-set", f"changed={name}")
        address = f"{network.address(number)}:{PORT}"
        for agent in agents.values():
            await agent.until(name, "alive", tags={"changed": name}, addr=address)
    # A new agent gets the state of a node, and compares it with later broadcasts.
    agents["c"].process.kill()
    await agents["c"].process.wait()
    again = await start_agent(
        stack,
        "c",
        network.launcher(4),
        logs["c"],
        f"-join={nodes[1]}",
        *([f"-encrypt={base64_key(KEY)}"] if encrypted else []),
    )
    for name in ("one", "two", "a", "b"):
        await again.until(name, "alive")
    for name, log in logs.items():
        assert "Conflicting address" not in log.read_text(), f"the log of agent {name}"


@pytest.mark.parametrize(
    ("label", "compressed", "encrypted"),
    [("", True, False), ("quorum", False, True)],
    ids=["compressed", "label, encrypted"],
)
@pytest.mark.slow
async def test_memberlist_members_see_no_conflict_in_forwarded_updates(
    stack: AsyncExitStack,
    network: Namespaces,
    tmp_path: Path,
    label: str,
    compressed: bool,
    encrypted: bool,
) -> None:
    program = built_member()
    keys = tmp_path / "keys.json"
    write_key_file(keys, KEY)
    nodes = await start_nodes(
        stack, network, f"--label={label}", *([f"--keys={keys}"] if encrypted else [])
    )
    members: dict[str, MemberlistMember] = {}
    for number, name in enumerate(("a", "b", "c"), start=2):
        members[name] = await start_member(
            stack,
            program,
            f"-label={label}",
            f"-compress={str(compressed).lower()}",
            name=name,
            host="0.0.0.0",
            port=PORT,
            join=nodes[number % 2],
            key=KEY if encrypted else b"",
            launcher=network.launcher(number),
        )
    for member in members.values():
        for name in ("one", "two", *members):
            await member.until("join", member=name)
    for name, changed in members.items():
        changed.set_tags({"changed": name})
        meta = base64.b64encode(encode_tags({"changed": name})).decode()
        for other in members.values():
            if other is not changed:
                await other.until("update", member=name, meta=meta)
    for member in members.values():
        conflicts = [line for line in member.lines if line["event"] == "conflict"]
        assert not conflicts
