"""Gossip members over real sockets on loopback."""

import random
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from quorumlog._base.ports import Member, MemberState
from quorumlog.discovery.config import GossipConfig
from quorumlog.discovery.gossip import Gossip

Start = Callable[..., Awaitable[Gossip]]
"""The type of the fixture ``start``."""


async def start_gossip(
    stack: AsyncExitStack, name: str, *seeds: Gossip | str, **options: object
) -> Gossip:
    """Start a member, which ``stack`` closes. ``options`` are those of ``Gossip.start``."""
    arguments = {
        "bind": ("127.0.0.1", 0),
        "seeds": [seed if isinstance(seed, str) else address_of(seed) for seed in seeds],
        "tags": {"id": name},
        "config": GossipConfig.local(),
        "rng": random.Random(repr(name)),
    } | options
    gossip = await Gossip.start(name=name, **arguments)
    stack.push_async_callback(gossip.close)
    return gossip


def address_of(gossip: Gossip) -> str:
    host, port = gossip.address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def member_of(gossip: Gossip, name: str) -> Member:
    """Return the member ``name`` in the view of ``gossip``."""
    return next(member for member in gossip.members() if member.name == name)


def states_of(gossip: Gossip) -> dict[str, MemberState]:
    return {member.name: member.state for member in gossip.members()}


def alive_members(gossip: Gossip) -> set[str]:
    return {name for name, state in states_of(gossip).items() if state is MemberState.ALIVE}
