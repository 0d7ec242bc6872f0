"""Serf's events, queries, intents and keys with a real ``serf agent`` on loopback."""

import asyncio
import json
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.discovery.core.output import EventReceived
from quorumlog.discovery.gossip import Gossip
from quorumlog.discovery.keyring import GossipKeys
from support.gossip_members import address_of
from support.key_files import base64_key, write_key_file
from support.serf_agent import (
    LIMIT_S,
    Agent,
    needs_serf,
    start_agent,
    start_node,
    understood_everything,
    until_state,
)
from support.waiting import until

pytestmark = needs_serf

OLD, NEW = bytes(range(32)), bytes(range(32, 64))


async def start_cluster(stack: AsyncExitStack) -> tuple[list[Gossip], list[Agent]]:
    """Start two nodes and two agents that know each other."""
    one = await start_node(stack, "one")
    two = await start_node(stack, "two", address_of(one))
    agents = [
        await start_agent(stack, f"-retry-join={address_of(one)}", name=name)
        for name in ("a1", "a2")
    ]
    for gossip in (one, two):
        for name in ("a1", "a2"):
            await until_state(gossip, name, MemberState.ALIVE)
    for agent in agents:
        for name in ("one", "two", "a1", "a2"):
            await agent.until(name, "alive")
    return [one, two], agents


@pytest.mark.long
async def test_serf_reachability_finds_every_member(stack: AsyncExitStack) -> None:
    _, agents = await start_cluster(stack)
    output = await agents[0].says("Successfully contacted all live nodes", "reachability")
    assert "live members: 4" in output


async def test_events_of_agent_and_node_reach_each_member_once(stack: AsyncExitStack) -> None:
    nodes, agents = await start_cluster(stack)
    heard: dict[str, list[EventReceived]] = {"one": [], "two": []}
    for gossip, name in zip(nodes, heard, strict=True):
        gossip.on_event(heard[name].append)
    assert "dispatched" in await agents[0].run("event", "deploy", "payload " * 20)
    await until(lambda: all(heard.values()))
    nodes[0].send_event("answer", b"42")
    await until(lambda: all(len(events) == 2 for events in heard.values()))
    for events in heard.values():
        assert [event.name for event in events] == ["deploy", "answer"]
        assert events[0].payload == b"payload " * 20
        assert events[0].time < events[1].time
    assert understood_everything(*nodes)


async def test_agent_handles_event_of_node(stack: AsyncExitStack, tmp_path: Path) -> None:
    one = await start_node(stack, "one")
    out = tmp_path / "heard"
    script = tmp_path / "handler.sh"
    script.write_text(f'#!/bin/sh\necho "$SERF_USER_EVENT $(cat)" >> {out}\n')
    script.chmod(0o755)
    agent = await start_agent(
        stack, f"-retry-join={address_of(one)}", f"-event-handler=user:deploy={script}"
    )
    await agent.until("one", "alive")
    one.send_event("deploy", b"v1.2")
    await until(lambda: out.exists() and out.read_text() == "deploy v1.2\n")


@pytest.mark.slow
async def test_query_of_agent_is_acknowledged_by_matching_members(stack: AsyncExitStack) -> None:
    _, agents = await start_cluster(stack)
    for options, heard in (
        ((), {"one", "two", "a1", "a2"}),
        (("-node=one", "-node=a2"), {"one", "a2"}),
        (("-tag", "id=two"), {"two"}),
        (("-tag", "kind=for.*"), {"a1", "a2"}),
    ):
        acks: set[str] = set()
        async with asyncio.timeout(LIMIT_S):
            while acks != heard:
                answer = await agents[0].run(
                    "query", "-format=json", "-timeout=700ms", "-relay-factor=2", *options, "who"
                )
                acks = set(json.loads(answer)["Acks"])
                assert acks <= heard, options


@pytest.mark.slow
async def test_failed_node_after_force_leave_has_left(stack: AsyncExitStack) -> None:
    nodes, agents = await start_cluster(stack)
    three = await start_node(stack, "three", address_of(nodes[0]))
    await agents[0].until("three", "alive")
    await three.close()
    await agents[0].until("three", "failed")
    for gossip in nodes:
        await until_state(gossip, "three", MemberState.FAILED)
    await agents[0].run("force-leave", "three")
    for gossip in nodes:
        await until_state(gossip, "three", MemberState.LEFT)
    await agents[1].until("three", "left")


@pytest.mark.slow
async def test_running_node_refutes_force_leave(stack: AsyncExitStack) -> None:
    nodes, agents = await start_cluster(stack)
    await agents[0].run("force-leave", "two")
    await agents[0].until("two", "alive")
    await agents[1].until("two", "alive")
    await nodes[1].close()
    await agents[0].until("two", "failed")
    await until_state(nodes[0], "two", MemberState.FAILED)


@pytest.mark.long
async def test_second_agent_with_same_name_exits(
    stack: AsyncExitStack,
) -> None:
    one = await start_node(stack, "one")
    two = await start_node(stack, "two", address_of(one))
    await until_state(one, "two", MemberState.ALIVE)
    first = await start_agent(stack, f"-retry-join={address_of(one)}")
    await until_state(two, "agent", MemberState.ALIVE)
    await first.until("two", "alive")
    second = await start_agent(stack, f"-retry-join={address_of(one)}")
    async with asyncio.timeout(20):
        await second.process.wait()
    assert first.process.returncode is None
    assert (await first.members())["agent"]["addr"] == first.gossip


async def test_agent_rotates_keys_of_running_nodes(stack: AsyncExitStack, tmp_path: Path) -> None:
    rings = [write_key_file(tmp_path / f"{name}.json", OLD) for name in ("one", "two")]
    one = await start_node(stack, "one", keys=rings[0])
    two = await start_node(stack, "two", address_of(one), keys=rings[1])
    agent = await start_agent(
        stack, f"-retry-join={address_of(one)}", f"-encrypt={base64_key(OLD)}"
    )
    changes: list[MemberState] = []
    for gossip in (one, two):
        await until_state(gossip, "agent", MemberState.ALIVE)
        await agent.until("one", "alive")
        await agent.until("two", "alive", tags={"id": "two", "ver": "1"})
        gossip.on_change(lambda member: changes.append(member.state))
    for step, expected in (("install", (OLD, NEW)), ("use", (NEW, OLD)), ("remove", (NEW,))):
        key = OLD if step == "remove" else NEW
        await agent.says("uccessfully", "keys", f"-{step}={base64_key(key)}")
        assert [ring.keys for ring in rings] == [expected, expected]
        assert GossipKeys.load(rings[0].path).keys == expected
    listed = await agent.says(f"{base64_key(NEW)}  [3/3]", "keys", "-list")
    assert base64_key(OLD) not in listed
    two.set_tags({"id": "two", "after": "yes"})
    await agent.until("two", "alive", tags={"id": "two", "after": "yes"})
    assert set(changes) <= {MemberState.ALIVE, MemberState.SUSPECT}
    assert understood_everything(one, two)
    await agent.says("primary", "keys", f"-remove={base64_key(NEW)}")
    assert rings[0].keys == (NEW,)


async def test_key_query_to_unencrypted_node_is_answered_with_error(stack: AsyncExitStack) -> None:
    one = await start_node(stack, "one")
    agent = await start_agent(stack, f"-retry-join={address_of(one)}")
    await agent.until("one", "alive")
    await agent.says("not encrypted", "keys", "-list")


async def test_agent_without_key_cannot_join(stack: AsyncExitStack) -> None:
    one = await start_node(stack, "one", keys=GossipKeys([OLD]))
    agent = await start_agent(stack, f"-retry-join={address_of(one)}")
    await until(lambda: one.rejected["FOREIGN_PEER"] > 0)
    assert [member.name for member in one.members()] == ["one"]
    assert agent.process.returncode in (None, 1)


@pytest.mark.slow
async def test_five_nodes_and_three_agents_with_key_agree_on_states(stack: AsyncExitStack) -> None:
    nodes = [await start_node(stack, "n0", keys=GossipKeys([OLD]))]
    seed = address_of(nodes[0])
    for number in range(1, 5):
        nodes.append(await start_node(stack, f"n{number}", seed, keys=GossipKeys([OLD])))
    agents = [
        await start_agent(
            stack, f"-retry-join={seed}", f"-encrypt={base64_key(OLD)}", name=f"a{number}"
        )
        for number in range(3)
    ]
    for gossip in nodes:
        for number in range(3):
            await until_state(gossip, f"a{number}", MemberState.ALIVE)
    for agent in agents:
        for number in range(5):
            await agent.until(f"n{number}", "alive", tags={"id": f"n{number}", "ver": "1"})
    output = await agents[2].says("Successfully contacted all live nodes", "reachability")
    assert "live members: 8" in output
    agents[0].process.kill()
    await nodes[4].close()
    await nodes[3].leave()
    await nodes[3].close()
    for gossip in nodes[:3]:
        await until_state(gossip, "a0", MemberState.FAILED)
        await until_state(gossip, "n4", MemberState.FAILED)
        await until_state(gossip, "n3", MemberState.LEFT)
    for agent in agents[1:]:
        await agent.until("a0", "failed")
        await agent.until("n4", "failed")
        await agent.until("n3", "left")
    assert understood_everything(*nodes[:3])


async def test_agent_and_node_use_same_key_file(stack: AsyncExitStack, tmp_path: Path) -> None:
    keys = write_key_file(tmp_path / "keys.json", NEW, OLD)
    one = await start_node(stack, "one", keys=keys)
    agent = await start_agent(
        stack, f"-retry-join={address_of(one)}", f"-keyring-file={tmp_path / 'keys.json'}"
    )
    await until_state(one, "agent", MemberState.ALIVE)
    await agent.until("one", "alive")
    listed = await agent.says(f"{base64_key(NEW)}  [2/2]", "keys", "-list")
    assert f"{base64_key(OLD)}  [2/2]" in listed


@pytest.mark.slow
async def test_agents_rotate_keys_of_five_joined_nodes(
    stack: AsyncExitStack,
) -> None:
    agents = [await start_agent(stack, f"-encrypt={base64_key(OLD)}", name="a0")]
    seed = agents[0].gossip
    for number in range(1, 3):
        agents.append(
            await start_agent(
                stack, f"-retry-join={seed}", f"-encrypt={base64_key(OLD)}", name=f"a{number}"
            )
        )
    rings = [GossipKeys([OLD]) for _ in range(5)]
    nodes = [
        await start_node(stack, f"n{number}", seed, keys=ring) for number, ring in enumerate(rings)
    ]
    names = [*(f"a{number}" for number in range(3)), *(f"n{number}" for number in range(5))]
    for gossip in nodes:
        for name in names:
            await until_state(gossip, name, MemberState.ALIVE)
    for agent in agents:
        for name in names:
            await agent.until(name, "alive")
    for agent, step in zip(agents, ("install", "use", "remove"), strict=True):
        key = OLD if step == "remove" else NEW
        await agent.says("uccessfully", "keys", f"-{step}={base64_key(key)}")
    assert [ring.keys for ring in rings] == [(NEW,)] * 5
    await agents[0].says(f"{base64_key(NEW)}  [8/8]", "keys", "-list")
    nodes[4].set_tags({"id": "n4", "after": "yes"})
    for agent in agents:
        await agent.until("n4", "alive", tags={"id": "n4", "after": "yes"})
    await agents[1].run("leave")
    for gossip in nodes:
        await until_state(gossip, "a1", MemberState.LEFT)
    assert understood_everything(*nodes)
