"""Sends concurrent keyed appends to one partition in one call.

A node accepts one gRPC call per turn of its event loop. So appends in calls of their own hardly
share writes and messages between nodes, however many of them wait.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from quorumlog.api._pb import quorumlog_pb2 as pb
from quorumlog.broker.topic_id import TopicId
from quorumlog.client.leader_calls import LeaderCalls
from quorumlog.client.transport import LOG_SERVICE
from quorumlog.errors import QuorumlogError
from quorumlog.types import MAX_GROUPED_APPENDS

_MAX_WAIT_S: Final = 0.02
"""An append waits for the previous call at most this long, so a slow call holds up no others."""

_MAX_GROUP_BYTES: Final = 1024 * 1024

_Target = tuple[asyncio.AbstractEventLoop, str, int, TopicId]
"""A call from another event loop must not wait for this one. It fails in ``LeaderCalls``."""


@dataclass(slots=True, eq=False)
class _Append:
    """When its group is done, it has ``response`` or ``error``, or has to be sent alone."""

    request: pb.AppendKeyedRequest
    response: pb.AppendKeyedResponse | None = None
    error: QuorumlogError | None = None


@dataclass(slots=True, eq=False)
class _Group:
    appends: list[_Append]
    size_bytes: int
    is_sent: bool = False
    done: asyncio.Event = field(default_factory=asyncio.Event)

    def accepts(self, size_bytes: int) -> bool:
        has_room = self.size_bytes + size_bytes <= _MAX_GROUP_BYTES
        return has_room and not self.is_sent and len(self.appends) < MAX_GROUPED_APPENDS


class AppendGroups:
    """An append is sent at once if no other one is in flight. Otherwise it opens or joins a group.
    The task that opened a group sends it, so nothing runs in the background."""

    def __init__(self, leader_calls: LeaderCalls, request_timeout_s: float) -> None:
        self._leader_calls = leader_calls
        self._request_timeout_s = request_timeout_s
        self._newest: dict[_Target, _Group] = {}

    async def send(
        self, request: pb.AppendKeyedRequest, topic_id: TopicId
    ) -> pb.AppendKeyedResponse:
        """Send a request with a record id, which may be repeated whenever another one of its group
        has to be. Returns and raises as :meth:`send_alone`."""
        target = asyncio.get_running_loop(), request.topic, request.partition, topic_id
        append, size_bytes = _Append(request), request.ByteSize()
        newest = self._newest.get(target)
        if newest is not None and newest.accepts(size_bytes):
            await self._join(newest, append, size_bytes)
        else:
            await self._lead(target, _Group([append], size_bytes), newest)
        if append.error is not None:
            raise append.error
        return (
            append.response
            if append.response is not None
            else await self.send_alone(request, topic_id)
        )

    async def send_alone(
        self, request: pb.AppendKeyedRequest, topic_id: TopicId
    ) -> pb.AppendKeyedResponse:
        """Returns and raises as :meth:`LeaderCalls.call`."""
        return await self._leader_calls.call(
            request.topic,
            request.partition,
            LOG_SERVICE + "AppendKeyed",
            request,
            pb.AppendKeyedResponse,
            self._request_timeout_s,
            topic_id=topic_id,
        )

    async def _join(self, group: _Group, append: _Append, size_bytes: int) -> None:
        group.appends.append(append)
        group.size_bytes += size_bytes
        try:
            await group.done.wait()
        finally:
            if not group.is_sent:
                # This task was cancelled, or the one that was to send the group.
                group.appends.remove(append)

    async def _lead(self, target: _Target, group: _Group, previous: _Group | None) -> None:
        self._newest[target] = group
        try:
            if previous is not None:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_MAX_WAIT_S):
                        await previous.done.wait()
            group.is_sent = True
            await self._send(target, group.appends)
        except QuorumlogError as error:
            for append in group.appends:
                append.error = error
        finally:
            if self._newest.get(target) is group:
                del self._newest[target]
            group.done.set()

    async def _send(self, target: _Target, appends: list[_Append]) -> None:
        _, topic, partition, topic_id = target
        if len(appends) == 1:
            appends[0].response = await self.send_alone(appends[0].request, topic_id)
            return
        requests = [append.request for append in appends]
        response = await self._leader_calls.call(
            topic,
            partition,
            LOG_SERVICE + "AppendKeyedGroup",
            pb.AppendKeyedGroupRequest(topic=topic, partition=partition, appends=requests),
            pb.AppendKeyedGroupResponse,
            self._request_timeout_s,
            topic_id=topic_id,
        )
        for number, append in enumerate(appends):
            append.response = response.responses.get(number)
