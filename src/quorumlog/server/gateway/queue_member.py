"""A gRPC caller as a consumer of a queue."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from quorumlog._base.runtime.scheduler import Work, defer, defer_if_long
from quorumlog.client.client import AsyncClient
from quorumlog.client.groups.jobs import postponed, rejected, released
from quorumlog.client.groups.relayed import RelayedJob, relay_session
from quorumlog.client.groups.session import ACCEPTED, GIVEN_BACK, Session
from quorumlog.errors import AssignmentLost
from quorumlog.protocol._pb import plain_pb2 as pb
from quorumlog.server.broker.response_memory import LATE_S, SMALL_BYTES, CallHold, Hold
from quorumlog.server.gateway.member_stream import MemberStream, postponement_s
from quorumlog.types import given_time_ms

_MAX_ATTEMPTS: Final = 5
_JOBS_PER_STEP: Final = 100
_READ_AHEAD_BYTES: Final = 1024 * 1024


class QueueMember:
    """The ``Membership`` that settles each job as the caller reports it. It lasts for one lease."""

    def __init__(self, client: AsyncClient, stream: MemberStream) -> None:
        join = stream.join
        self._stream = stream
        self._queue = client.queue(
            join.topic,
            join.group,
            max_attempts=join.queue.max_attempts or _MAX_ATTEMPTS,
            ordered=join.queue.ordered,
            start="latest" if join.latest else "earliest",
        )
        self._session: Session | None = None

    async def serve(self) -> None:
        await self._queue.open()
        session = self._session = self._queue._session
        if session is None:
            raise AssignmentLost(self._queue.group)
        relay_session(session, _ReadAhead(self._stream))
        self._stream.begin(self._deliver(session))
        await session.raise_at_end()

    def accept(self, receipts: Sequence[RelayedJob]) -> None:
        for job in receipts:
            job.settle(ACCEPTED)

    def fail(self, receipt: RelayedJob, failure: pb.JoinGroupRequest.Failure) -> None:
        if failure.reject:
            receipt.settle(rejected(failure.reason))
        elif failure.retry_later:
            receipt.settle(postponed(postponement_s(failure), failure.reason))
        else:
            receipt.settle(released(failure.delay_ms / 1000, failure.reason))

    async def leave(self) -> None:
        try:
            for job in self._stream.withdraw():
                job.settle(GIVEN_BACK)
                await defer_if_long(Work.REQUEST)
        finally:
            await self._queue.close()
        if self._session is not None and self._session.has_lost_outcomes:
            raise AssignmentLost(self._queue.group)

    async def _deliver(self, session: Session) -> None:
        try:
            while True:
                room = await self._stream.room()
                if session.received:
                    await defer(Work.READ)
                with CallHold(self._stream.memory, kind="plain") as hold:
                    await self._send(session, room, hold)
        finally:
            session.stop_receiving()

    async def _take(self, session: Session, hold: Hold) -> RelayedJob:
        """Wait for a job without memory. If there is none for it, give it back, which is no
        attempt, and ask again with memory."""
        while True:
            job = await self._queue.take(RelayedJob)
            if hold.may_keep(job.size_bytes):
                return job
            job.settle(GIVEN_BACK)
            del job
            session.give_back_all()
            await hold.reserve(SMALL_BYTES)
            with suppress(TimeoutError):
                async with asyncio.timeout(LATE_S):
                    return await self._queue.take(RelayedJob)
            hold.release()

    async def _send(self, session: Session, room: int, hold: Hold) -> None:
        """Wait for a job, and send it with those that have arrived too."""
        jobs = [await self._take(session, hold)]
        encoded = bytearray(_encoded(jobs[0]))
        while (
            session.received
            and len(jobs) < min(room, _JOBS_PER_STEP)
            and len(encoded) < SMALL_BYTES
        ):
            jobs.append(RelayedJob(*session.received.popleft(), session, self._queue.topic, None))
            encoded += _encoded(jobs[-1])
        session.want()
        self._stream.send(bytes(encoded), jobs, attempts=[job.attempt for job in jobs])
        for job in jobs:
            job.drop_record()


class _ReadAhead:
    """The ``ReadAheadBudget`` of a member. A job keeps its whole response in memory."""

    def __init__(self, stream: MemberStream) -> None:
        self._stream = stream
        self._memory = stream.memory
        self._hold = Hold(stream.memory)
        self._sizes: dict[int, int] = {}

    def has_room(self) -> bool:
        is_node_short = self._memory.used_bytes >= self._memory.limit_bytes // 2
        return self._hold.size_bytes < _READ_AHEAD_BYTES and not is_node_short

    def further_count(self) -> int:
        """Each request doubles the member's jobs, up to its window. If idle members asked for their
        whole windows, a burst would bring each a full response, whatever memory is left."""
        return min(len(self._stream.unacknowledged), self._stream.free_count - 1)

    def add(self, sequence: int, size_bytes: int) -> None:
        self._sizes[sequence] = size_bytes
        self._hold.keep(sum(self._sizes.values()))

    def release_before(self, sequence: int) -> None:
        self._sizes = {at: size for at, size in self._sizes.items() if at >= sequence}
        self._hold.keep(sum(self._sizes.values()))


def _encoded(job: RelayedJob) -> bytes:
    record = job.record
    response = pb.JoinGroupResponse()
    response.records.add(
        key=record.key,
        value=record.value,
        headers=dict(record.headers),
        event_time_ms=given_time_ms(record),
        partition=record.partition,
        offset=record.offset,
        timestamp_ms=record.timestamp_ms,
    )
    return response.SerializeToString()
