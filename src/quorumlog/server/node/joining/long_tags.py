"""Lets a node have more tags than the 512 bytes that gossip carries.

The *tags* of a node are names and values that gossip spreads about it, such as its addresses.
Two host names of 253 bytes exceed that limit by themselves. So a node leaves out the tags that do
not fit, and publishes their digest instead. Other nodes ask it for them with the call ``Identify``.
Tags that fit are published unchanged.

``node.py`` wraps its gossip in :class:`LongTags`, and ``peer_port.py`` answers ``Identify`` with
its ``left_out``.
"""

import asyncio
import hashlib
import json
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from quorumlog._base.ports import Member, Membership
from quorumlog._base.runtime.backoff import Backoff
from quorumlog._base.runtime.tasks import Tasks
from quorumlog._shared.net.peer_calls import Introduction
from quorumlog.discovery.wire.tags import encode_tags
from quorumlog.errors import InvalidArgument, QuorumlogError
from quorumlog.server.control.members.claim_check import is_address
from quorumlog.server.status.gossip_view import HTTP_TAG, KAFKA_TAG, RUNNING

_MORE_TAG: Final = "more"
"""The tag with the digest of the tags that were left out."""
_MAY_BE_LEFT_OUT: Final = ("rack", KAFKA_TAG, HTTP_TAG)
"""The tags that need not be published, the most important one first. Nodes find and check each
other without them, and all other tags fit beside the longest address."""


@dataclass(frozen=True, slots=True)
class SplitTags:
    """The tags of a node, divided into those that gossip carries and those that other nodes ask
    for."""

    published: dict[str, str]
    left_out: dict[str, str]


def split_tags(tags: Mapping[str, str]) -> SplitTags:
    """Publish as many of ``tags`` as fit, and the digest of the others if there are any."""
    if _fit(tags):
        return SplitTags(dict(tags), {})
    published = {name: value for name, value in tags.items() if name not in _MAY_BE_LEFT_OUT}
    published[_MORE_TAG] = _digest({})  # reserves its room
    for name in _MAY_BE_LEFT_OUT:
        if name in tags and _fit(published | {name: tags[name]}):
            published[name] = tags[name]
    left_out = {name: value for name, value in tags.items() if name not in published}
    return SplitTags(published | {_MORE_TAG: _digest(left_out)}, left_out)


class LongTags:
    """A ``Membership`` whose members have all their tags, as soon as they have answered.

    Until then, a member appears with only its published tags. The handlers of ``on_change`` are
    called again when the others have arrived.

    Attributes:
        left_out: the tags of this node that gossip does not carry.
    """

    def __init__(
        self,
        gossip: Membership,
        tags: Mapping[str, str],
        identify: Callable[[str], Awaitable[Introduction]],
    ) -> None:
        """``gossip`` has been started with the published part of ``tags``."""
        self.left_out: dict[str, str] = {}
        self._gossip = gossip
        self._identify = identify
        self._known: dict[str, Mapping[str, str]] = {}
        """Tags that members have left out, by their digest."""
        self._asking: set[str] = set()
        self._handlers: list[Callable[[Member], None]] = []
        self._tasks = Tasks()
        self._is_closed = False
        self.set_tags(dict(tags))
        gossip.on_change(self._member_changed)
        for member in gossip.members():
            self._member_changed(member)

    async def close(self) -> None:
        self._is_closed = True
        await self._tasks.close()

    def members(self) -> list[Member]:
        members = self._gossip.members()
        return [self._completed(member) for member in members] if self._known else members

    def set_tags(self, tags: dict[str, str]) -> None:
        split = split_tags(tags)
        self.left_out = split.left_out
        if split.left_out:
            self._known[_digest(split.left_out)] = split.left_out
        self._gossip.set_tags(split.published)

    def on_change(self, handler: Callable[[Member], None]) -> None:
        self._handlers.append(handler)

    def _completed(self, member: Member) -> Member:
        more = self._known.get(member.tags.get(_MORE_TAG, ""))
        return member if more is None else replace(member, tags={**more, **member.tags})

    def _member_changed(self, member: Member) -> None:
        """Tell the handlers of a change, and begin to ask for tags that the member has left out."""
        digest = member.tags.get(_MORE_TAG)
        is_new = digest not in self._known and digest not in self._asking
        if digest is not None and is_new and not self._is_closed:
            self._asking.add(digest)
            self._tasks.start(self._ask_for(digest), "tags")
        for handler in self._handlers:
            handler(self._completed(member))

    async def _ask_for(self, digest: str) -> None:
        """Ask for the tags with this digest for as long as a running member has them."""
        backoff = Backoff(0.1, 5.0)
        while digest not in self._known:
            members = self._running_with(digest)
            if not members:
                break
            for member in members:
                await self._ask(member, digest)
            if digest not in self._known:
                await asyncio.sleep(backoff.next_s())
        self._asking.remove(digest)

    def _running_with(self, digest: str) -> list[Member]:
        members = self._gossip.members()
        return [
            member
            for member in members
            if member.state in RUNNING and member.tags.get(_MORE_TAG) == digest
        ]

    async def _ask(self, member: Member, digest: str) -> None:
        address = member.tags.get("rpc", "")
        if digest in self._known or not is_address(address):
            return
        with suppress(QuorumlogError):
            more = (await self._identify(address)).more_tags
            # Another process may have that address by now.
            if _digest(more) == digest and more.keys() <= set(_MAY_BE_LEFT_OUT):
                self._learn(digest, more)

    def _learn(self, digest: str, more: Mapping[str, str]) -> None:
        """Keep the tags with this digest, forget those that no member has any more, and tell the
        handlers."""
        in_use = {member.tags.get(_MORE_TAG) for member in self._gossip.members()}
        self._known = {known: tags for known, tags in self._known.items() if known in in_use}
        self._known[digest] = more
        for member in self._running_with(digest):
            self._member_changed(member)


def _fit(tags: Mapping[str, str]) -> bool:
    try:
        encode_tags(tags)
    except InvalidArgument:
        return False
    return True


def _digest(tags: Mapping[str, str]) -> str:
    return hashlib.sha256(json.dumps(dict(tags), sort_keys=True).encode()).hexdigest()[:16]
