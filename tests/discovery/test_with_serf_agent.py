"""Nodes together with HashiCorp's ``serf agent`` on loopback."""

import socket
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from quorumlog._base.ports import MemberState
from quorumlog.discovery.wire.codec import encode_message
from quorumlog.discovery.wire.messages import Alive
from quorumlog.discovery.wire.packet import encode_packet
from support.gossip_members import address_of
from support.serf_agent import (
    needs_serf,
    start_agent,
    start_node,
    understood_everything,
    until_state,
    until_tags,
)
from support.waiting import until

pytestmark = needs_serf


@pytest.mark.both_loops
async def test_agent_joins_nodes_and_both_see_tags(stack: AsyncExitStack) -> None:
    one = await start_node(stack, "one")
    two = await start_node(stack, "two", address_of(one))
    agent = await start_agent(stack, f"-retry-join={address_of(one)}")
    await until_state(two, "agent", MemberState.ALIVE)
    [seen] = [member for member in two.members() if member.name == "agent"]
    assert seen.tags == {"kind": "foreign"}
    assert f"{seen.address}:{seen.port}" == agent.gossip
    for gossip in (one, two):
        name = "one" if gossip is one else "two"
        await agent.until(name, "alive", tags={"id": name, "ver": "1"}, addr=address_of(gossip))
    two.set_tags({"id": "two", "ver": "2"})
    await agent.until("two", "alive", tags={"id": "two", "ver": "2"})
    assert understood_everything(one, two)


@pytest.mark.slow
async def test_agent_sees_node_leave_rejoin_at_new_address_and_fail(stack: AsyncExitStack) -> None:
    agent = await start_agent(stack)
    one = await start_node(stack, "one", agent.gossip)
    two = await start_node(stack, "two", agent.gossip)
    await until_state(one, "two", MemberState.ALIVE)
    await agent.until("two", "alive")
    await two.leave()
    await two.close()
    await agent.until("two", "left")
    await until_state(one, "two", MemberState.LEFT)
    again = await start_node(stack, "two", agent.gossip, version="2")
    await agent.until("two", "alive", addr=address_of(again), tags={"id": "two", "ver": "2"})
    await again.close()
    await agent.until("two", "failed")
    await until_state(one, "two", MemberState.FAILED)
    assert (await agent.members())["one"]["status"] == "alive"


@pytest.mark.slow
async def test_agent_finds_killed_node_at_new_address(stack: AsyncExitStack) -> None:
    agent = await start_agent(stack)
    one = await start_node(stack, "one", agent.gossip)
    two = await start_node(stack, "two", agent.gossip)
    await until_state(one, "two", MemberState.ALIVE)
    await agent.until("two", "alive")
    await two.close()
    again = await start_node(stack, "two", address_of(one), version="2")
    await agent.until("two", "alive", addr=address_of(again), tags={"id": "two", "ver": "2"})
    assert not agent.has_logged("Marking two as failed, suspect timeout reached")
    # After the agent has declared a member failed, it accepts a new address only when it has
    # forgotten the member, 15 s later with these settings.
    await again.close()
    await agent.until("two", "failed")
    await until_state(one, "two", MemberState.FAILED)
    third = await start_node(stack, "two", agent.gossip, version="3")
    await until_state(one, "two", MemberState.ALIVE)
    await agent.until("two", "alive", addr=address_of(third), tags={"id": "two", "ver": "3"})
    assert understood_everything(one)


@pytest.mark.parametrize("versions", [[7, 9, 8, 2, 5, 4], [1, 5, 2, 9, 9, 9], [1, 1, 2, 2, 5, 4]])
async def test_agent_joins_after_packet_with_incompatible_member(
    stack: AsyncExitStack, versions: list[int]
) -> None:
    """memberlist refuses a whole state if one member in it is incompatible."""
    one = await start_node(stack, "one")
    ghost = Alive("ghost", 1, ("127.0.0.1", 9), b"", bytes(versions))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stranger:
        stranger.sendto(encode_packet([encode_message(ghost)]), one.address)
    await until(lambda: one.rejected_packets == 1)
    agent = await start_agent(stack, f"-retry-join={address_of(one)}")
    await agent.until("one", "alive")
    assert set(await agent.members()) == {"one", "agent"}


@pytest.mark.slow
async def test_agent_that_leaves_is_left_and_killed_one_is_failed(
    stack: AsyncExitStack,
) -> None:
    one = await start_node(stack, "one")
    two = await start_node(stack, "two", address_of(one))
    agent = await start_agent(stack, f"-retry-join={address_of(one)}")
    await until_state(two, "agent", MemberState.ALIVE)
    await agent.run("leave")
    await until_state(one, "agent", MemberState.LEFT)
    await until_state(two, "agent", MemberState.LEFT)
    again = await start_agent(stack, f"-retry-join={address_of(two)}")
    await until_state(one, "agent", MemberState.ALIVE)
    again.process.kill()
    await until_state(one, "agent", MemberState.FAILED)
    await until_state(two, "agent", MemberState.FAILED)


async def test_new_tags_of_agent_reach_nodes(stack: AsyncExitStack) -> None:
    one = await start_node(stack, "one")
    two = await start_node(stack, "two", address_of(one))
    agent = await start_agent(stack, f"-retry-join={address_of(one)}")
    for gossip in (one, two):
        await until_state(gossip, "agent", MemberState.ALIVE)
    await agent.run("tags", "-set", "kind=changed", "-set", "more=yes")
    for gossip in (one, two):
        await until_tags(gossip, "agent", {"kind": "changed", "more": "yes"})
    await agent.run("tags", "-delete", "more")
    await until_tags(one, "agent", {"kind": "changed"})


@pytest.mark.long
async def test_killed_agent_is_found_at_new_address(stack: AsyncExitStack) -> None:
    one = await start_node(stack, "one")
    two = await start_node(stack, "two", address_of(one))
    agent = await start_agent(stack, f"-retry-join={address_of(one)}")
    await until_state(two, "agent", MemberState.ALIVE)
    agent.process.kill()
    for gossip in (one, two):
        await until_state(gossip, "agent", MemberState.FAILED)
    again = await start_agent(stack, f"-retry-join={address_of(two)}")
    for gossip in (one, two):
        await until_state(gossip, "agent", MemberState.ALIVE)
        [seen] = [member for member in gossip.members() if member.name == "agent"]
        assert f"{seen.address}:{seen.port}" == again.gossip
    for name in ("one", "two"):
        await again.until(name, "alive")


@pytest.mark.long
async def test_agent_rejoins_from_snapshot(stack: AsyncExitStack, tmp_path: Path) -> None:
    """The agent contacts the node's address from its snapshot."""
    one = await start_node(stack, "one")
    remembers = f"-snapshot={tmp_path / 'snapshot'}"
    agent = await start_agent(stack, f"-retry-join={address_of(one)}", remembers)
    await until_state(one, "agent", MemberState.ALIVE)
    await agent.until("one", "alive")
    agent.process.terminate()
    await agent.process.wait()
    await until_state(one, "agent", MemberState.FAILED)
    again = await start_agent(stack, remembers, "-rejoin")
    await again.until("one", "alive")
    await until_state(one, "agent", MemberState.ALIVE)
