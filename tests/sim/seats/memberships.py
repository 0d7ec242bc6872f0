"""How a program stays in its group: with the new protocol, or with the classic one."""

import asyncio
import random
import struct
from collections.abc import Collection, Sequence
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

from quorumlog.protocol.kafka_assignments import encode_assignment, partitions_at
from quorumlog.server.kafka.wire.codes import Code
from sim.kafka.clients import MOVED, Retry
from sim.kafka.group_ledger import NOT_STORED
from sim.seats.ledger import PARTITIONS
from sim.seats.seeds import COOPERATIVE
from sim.transactions.requests import GROUP_KEY, CoordinatorOf, Router, error_codes_in
from support.faults.group_programs import INPUTS
from support.kafka_wire import schema

if TYPE_CHECKING:
    from sim.seats.programs import Application

REBALANCE_S: Final = 2.0
_CLASSIC_HEARTBEAT_S: Final = 0.3
_FENCED: Final = (Code.FENCED_MEMBER_EPOCH, Code.UNKNOWN_MEMBER_ID, Code.FENCED_INSTANCE_ID)
_TOPICS: Final = struct.pack(">hiH", 1, 1, len(INPUTS)) + INPUTS.encode() + b"\xff" * 4
"""A subscription of version 1, up to its owned partitions."""


async def ask_coordinator(
    client: Router, request: Any, *expected: Code, wait_s: float = 0.0
) -> tuple[Code, Any]:
    """Send a request once. Raises Retry if the client has to find its coordinator again."""
    target = CoordinatorOf(client.world.group.name, GROUP_KEY)
    address = await client.address_of(target)
    try:
        async with client.connected(address, wait_s) as wire:
            response = await wire.call(request)
        result = response.groups[0] if hasattr(response, "groups") else response
        if not any(error_codes_in(result)[:1]) and getattr(result, "topics", ()):
            result = max(result.topics[0].partitions, key=lambda each: each.error_code)
        code = client.code_of(f"{type(request).__name__} at {address}", result, (*MOVED, *expected))
        if code in MOVED:
            raise Retry
    except Retry:
        client.forget(target)
        raise
    return code, response


class Membership:
    """From the start of a consumer to its end.

    Attributes:
        epoch: the generation, in the classic protocol.
        owned: the partitions that the program reads.
    """

    def __init__(self, program: "Application", protocol: str) -> None:
        self.protocol = protocol
        self.process = program.process
        self.id, self.epoch = "", 0
        self.owned: set[int] = set()
        self.instance = program.process.name if program.process.name.endswith("-1") else None
        self._program = program
        self._world = program.world
        self._group = program.world.group
        self._rng = random.Random(program.rng.getrandbits(64))
        self._group.holders.append(self)

    async def poll(self) -> None:
        """Apply the changes of the assignment. Raises Retry."""
        raise NotImplementedError

    async def leave(self) -> None:
        raise NotImplementedError

    def _take(self, partitions: set[int]) -> None:
        self._group.takes(self, sorted(partitions - self.owned))
        self.owned |= partitions
        self._world.trace.add(f"{self.process.name}: {self.id} has {sorted(self.owned)}")

    async def _revoke(self, partitions: set[int]) -> None:
        if partitions:
            await self._program.finish_with(sorted(partitions))
            self._drop(partitions)

    def _drop(self, partitions: Collection[int]) -> None:
        self._world.trace.add(f"{self.process.name}: {self.id} gives up {sorted(partitions)}")
        self.owned = self.owned.difference(partitions)
        self._program.keep_only(self.owned)


class NewMembership(Membership):
    """A thread sends the heartbeats, which have only the fields that have changed, and all of them
    after an error. The program applies one assignment at a time, and the next heartbeat
    acknowledges it. librdkafka may also repeat a request as it was, and ignores an assignment that
    equals the one it has or is applying."""

    def __init__(self, program: "Application", protocol: str) -> None:
        super().__init__(program, protocol)
        rng = self._rng
        self.id = f"{self.process.name}.{rng.getrandbits(32):x}"
        self._is_librdkafka = rng.random() < 0.5
        self._subscription: dict[str, Any] = {"subscribed_topic_names": (INPUTS,)}
        if rng.random() < 0.3:
            self._subscription = {"subscribed_topic_names": (), "subscribed_topic_regex": "in.*s"}
        self._topic_id = None
        self._next: set[int] | None = None
        self._applying: set[int] | None = None
        self._must_acknowledge = self._is_lost = self._is_leaving = False
        self._is_full = True
        self._unanswered: dict[str, Any] | None = None
        self._woken = asyncio.Event()
        self._thread = Router(self._world, self.process, rng)
        self._beating = self._world.loop.spawn(self.process, self._run(), "heartbeats")

    async def poll(self) -> None:
        if self._applying is not None and not self._is_lost:
            await self._revoke(self.owned - self._applying)
            if not self._is_lost:
                self._take(self._applying)
                self._applying, self._must_acknowledge = None, True
                self._woken.set()
        if self._is_lost:
            self._drop(self.owned)
            self.epoch, self._next, self._applying, self._is_lost = 0, None, None, False
            self._woken.set()

    async def leave(self) -> None:
        await self._revoke(self.owned)
        self._is_leaving = True
        self._woken.set()
        await self._beating

    async def _run(self) -> None:
        while not self._is_leaving and not self._world.must_stop:
            self._woken.clear()
            try:
                interval_s = 1.0 if self._is_lost else await self._beat()
            except Retry:
                self._is_full, interval_s = True, self._thread.backoff_s()
            with suppress(TimeoutError):
                async with asyncio.timeout(interval_s):
                    await self._woken.wait()
        if self._is_leaving:
            with suppress(Retry):
                await self._send(-1 if self.instance is None else -2, topic_partitions=None)
        self._thread.disconnect()

    async def _beat(self) -> float:
        """Returns the time until the next one."""
        repeats = self._is_librdkafka and self._unanswered is not None and self._rng.random() < 0.5
        if not repeats:
            self._unanswered = self._next_fields()
        code, response = await self._send(self.epoch, **self._unanswered)
        self._unanswered, self._is_full = None, False
        if code:
            self._world.counts["fenced members"] += code in _FENCED
            self._is_lost = code in _FENCED
            raise Retry
        self._note(response)
        return response.heartbeat_interval.total_seconds()

    def _next_fields(self) -> dict[str, Any]:
        fields: dict[str, Any] = {"topic_partitions": None}
        if self._is_full:
            fields = self._subscription | {"server_assignor": self._world.assignor}
            fields["rebalance_timeout"] = timedelta(seconds=REBALANCE_S)
        if self._is_full or self._must_acknowledge:
            # It may take what it is applying at any moment.
            fields["topic_partitions"] = self._listed(self.owned | (self._applying or set()))
        self._must_acknowledge = False
        return fields

    def _note(self, response: Any) -> None:
        told = None
        if response.assignment is not None:
            topics = response.assignment.topic_partitions
            told = {partition for topic in topics for partition in topic.partitions}
            self._topic_id = topics[0].topic_id if topics else self._topic_id
            present = self.owned if self._applying is None else self._applying
            self._next = None if self._is_librdkafka and told == present else told
        self._group.told(self.id, response.member_epoch, told)
        self.epoch = response.member_epoch
        if self._applying is None and not self._must_acknowledge:
            self._applying, self._next = self._next, None

    def _listed(self, partitions: set[int]) -> tuple[Any, ...]:
        pb = schema("consumer_group_heartbeat", 1)
        if not partitions:
            return ()
        return (pb.TopicPartitions(topic_id=self._topic_id, partitions=tuple(sorted(partitions))),)

    async def _send(self, epoch: int, **fields: Any) -> tuple[Code, Any]:
        request = schema("consumer_group_heartbeat", 1).ConsumerGroupHeartbeatRequest(
            group_id=self._group.name,
            member_id=self.id,
            member_epoch=epoch,
            instance_id=self.instance,
            **fields,
        )
        # A program whose static name is still in use fails, and is started again.
        return await ask_coordinator(self._thread, request, *_FENCED, Code.UNRELEASED_INSTANCE_ID)


class ClassicMembership(Membership):
    """An eager member gives up all partitions before it joins. A cooperative one names them, gives
    up those that it is not assigned again, and then joins once more."""

    def __init__(self, program: "Application", protocol: str) -> None:
        super().__init__(program, protocol)
        self._session_s = self._rng.choice((2.0, 4.0))
        self._must_join = True
        self._next_beat_s = 0.0

    @property
    def _identity(self) -> dict[str, Any]:
        group = self._group.name
        return {"group_id": group, "member_id": self.id, "group_instance_id": self.instance}

    async def poll(self) -> None:
        if not self._must_join and self._world.loop.time() >= self._next_beat_s:
            pb = schema("heartbeat", 4)
            await self._ask(pb.HeartbeatRequest(generation_id=self.epoch, **self._identity))
            self._next_beat_s = self._world.loop.time() + _CLASSIC_HEARTBEAT_S
        while self._must_join:
            if self.protocol != COOPERATIVE:
                await self._revoke(self.owned)
            assigned = await self._join()
            self._must_join = bool(self.owned - assigned)
            await self._revoke(self.owned - assigned)
            self._take(assigned)

    async def leave(self) -> None:
        await self._revoke(self.owned)
        if self.instance is None and self.id:
            pb = schema("leave_group", 1)
            with suppress(Retry):
                await self._ask(pb.LeaveGroupRequest(group_id=self._group.name, member_id=self.id))

    async def _ask(self, request: Any, wait_s: float = 0.0) -> Any:
        """Raises Retry after any error."""
        expected = Code.MEMBER_ID_REQUIRED, Code.INCONSISTENT_GROUP_PROTOCOL, *NOT_STORED
        code, response = await ask_coordinator(self._program, request, *expected, wait_s=wait_s)
        if not code:
            return response
        self._must_join = True
        if code is Code.MEMBER_ID_REQUIRED:
            self.id = response.member_id
        elif code is not Code.REBALANCE_IN_PROGRESS:
            self._drop(self.owned)
            self.id = self.id if code is Code.ILLEGAL_GENERATION else ""
        raise Retry

    async def _join(self) -> set[int]:
        pb = schema("join_group", 7)
        subscription = _TOPICS + _encoded(self.owned)[2:-4]
        request = pb.JoinGroupRequest(
            session_timeout=timedelta(seconds=self._session_s),
            rebalance_timeout=timedelta(seconds=REBALANCE_S),
            protocol_type="consumer",
            protocols=(pb.JoinGroupRequestProtocol(name=self.protocol, metadata=subscription),),
            **self._identity,
        )
        joined = await self._ask(request, REBALANCE_S)
        self.id, self.epoch = joined.member_id, joined.generation_id
        self._group.joined(self.id, self.epoch)
        await self._world.linger(self.process, self._rng)
        pb = schema("sync_group", 5)
        assignments = tuple(
            pb.SyncGroupRequestAssignment(member_id=member, assignment=_encoded(partitions))
            for member, partitions in _plan(joined.members).items()
        )
        request = pb.SyncGroupRequest(
            generation_id=self.epoch, assignments=assignments, **self._identity
        )
        synced = await self._ask(request, REBALANCE_S)
        return _decoded(synced.assignment, 2)


def _plan(members: Sequence[Any]) -> dict[str, set[int]]:
    """A partition that another member still has goes to none."""
    owned = {each.member_id: _decoded(each.metadata, len(_TOPICS)) for each in members}
    taken = set().union(*owned.values())
    return {
        member: set(PARTITIONS[number :: len(owned)]) - (taken - owned[member])
        for number, member in enumerate(sorted(owned))
    }


def _encoded(partitions: set[int]) -> bytes:
    return encode_assignment((INPUTS, partition) for partition in partitions)


def _decoded(data: bytes, at: int) -> set[int]:
    return {partition for _, partition in partitions_at(bytes(data), at)[0]}
