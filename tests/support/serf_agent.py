"""Run a real ``serf agent`` on loopback, with members of quorumlog."""

import asyncio
import json
import os
import shutil
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from tempfile import TemporaryFile
from typing import IO, Any

import pytest

from examples.local_cluster import free_address
from quorumlog._base.ports import MemberState
from quorumlog.discovery.gossip import Gossip
from quorumlog.discovery.keyring import GossipKeys
from support.gossip_members import start_gossip

LIMIT_S = 40.0
"""Agents declare a suspect failed after up to 18 s if no other member suspects it, and later on a
slow machine."""

SERF = shutil.which("serf")
needs_serf = pytest.mark.skipif(
    SERF is None, reason="no `serf` on this machine (Debian package serf)"
)


@dataclass
class Agent:
    process: asyncio.subprocess.Process
    gossip: str
    rpc: str
    launcher: Sequence[str] = ()
    """The prefix of each command, such as ``ip netns exec NAME``."""
    output: IO[bytes] | None = None

    async def run(self, command: str, *arguments: str) -> str:
        return await run_serf(command, f"-rpc-addr={self.rpc}", *arguments, launcher=self.launcher)

    def has_logged(self, text: str) -> bool:
        assert self.output is not None
        return text.encode() in os.pread(self.output.fileno(), 1 << 24, 0)

    async def says(self, text: str, command: str, *arguments: str) -> str:
        """Run ``command`` until its output has ``text``.

        An agent waits 1.6 s for the answers of the others. On a busy machine that can be too short.
        """
        said = ""
        try:
            async with asyncio.timeout(LIMIT_S):
                while text not in said:
                    said = await self.run(command, *arguments)
        except TimeoutError:
            pytest.fail(f"wanted {text!r} from `serf {command}`, its output is {said!r}")
        return said

    async def members(self) -> dict[str, dict[str, Any]]:
        """Return the members, or nothing while the agent does not respond yet."""
        said = await self.run("members", "-format=json")
        if said.startswith("Error connecting"):
            return {}
        listed = json.loads(said)
        return {member["name"]: member for member in listed["members"]}

    async def until(self, name: str, status: str, **fields: object) -> None:
        """Ask the agent, each time with a new process, until it lists ``name`` with this state."""
        wanted = {"status": status, **fields}
        seen: object = None
        try:
            async with asyncio.timeout(LIMIT_S):
                while True:
                    seen = (await self.members()).get(name, {})
                    if all(seen.get(key) == value for key, value in wanted.items()):
                        return
                    await asyncio.sleep(0.2)
        except TimeoutError:
            pytest.fail(f"wanted {name} {wanted}, the agent has {seen}")


async def run_serf(*arguments: str, launcher: Sequence[str] = ()) -> str:
    process = await asyncio.create_subprocess_exec(
        *launcher,
        str(SERF),
        *arguments,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    async with asyncio.timeout(20):
        output, _ = await process.communicate()
    return output.decode()


async def start_agent(stack: AsyncExitStack, *options: str, name: str = "agent") -> Agent:
    gossip, rpc = free_address(), free_address()
    output = stack.enter_context(TemporaryFile())  # noqa: SIM115 - the stack closes it
    process = await asyncio.create_subprocess_exec(
        str(SERF),
        "agent",
        f"-node={name}",
        f"-bind={gossip}",
        f"-rpc-addr={rpc}",
        "-profile=local",
        "-tag=kind=foreign",
        "-retry-interval=1s",
        *options,
        stdout=output,
        stderr=asyncio.subprocess.STDOUT,
    )

    async def stop() -> None:
        if process.returncode is None:
            process.kill()
        await process.wait()

    stack.push_async_callback(stop)
    return Agent(process, gossip, rpc, output=output)


async def start_node(
    stack: AsyncExitStack,
    name: str,
    *seeds: str,
    version: str = "1",
    keys: GossipKeys | None = None,
) -> Gossip:
    return await start_gossip(stack, name, *seeds, tags={"id": name, "ver": version}, keys=keys)


async def until_state(gossip: Gossip, name: str, state: MemberState) -> None:
    changed = asyncio.Event()
    gossip.on_change(lambda _: changed.set())
    async with asyncio.timeout(LIMIT_S):
        while (name, state) not in [(m.name, m.state) for m in gossip.members()]:
            changed.clear()
            await changed.wait()


async def until_tags(gossip: Gossip, name: str, tags: dict[str, str]) -> None:
    changed = asyncio.Event()
    gossip.on_change(lambda _: changed.set())
    async with asyncio.timeout(LIMIT_S):
        while (name, tags) not in [(m.name, m.tags) for m in gossip.members()]:
            changed.clear()
            await changed.wait()


def understood_everything(*nodes: Gossip) -> bool:
    """Whether the nodes understood all that they received. On a busy machine, streams time out."""
    return all(set(gossip.rejected) <= {"BROKEN_STREAM"} for gossip in nodes)
