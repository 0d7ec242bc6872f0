"""Consumers that commit their positions: with and without being members of their group."""

import json
import random
from collections.abc import Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

from quorumlog.server.kafka.wire.codes import Code
from sim.history import Violation
from sim.kafka.clients import MOVED, Retry
from sim.kafka.group_ledger import NOT_STORED
from sim.kafka.readers import Cursor, Fetcher
from sim.process import Process
from support.kafka_wire import schema

if TYPE_CHECKING:
    from sim.kafka.workload import KafkaClients

_REBALANCE_S: Final = 2.0


class Consumer(Fetcher):
    """Assigns itself all partitions, and commits without being a member."""

    def __init__(self, world: "KafkaClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self.group = world.group_of(process.name)
        self.member, self.generation = "", -1
        self.instance: str | None = None
        self.partitions: list[int] | None = list(world.PARTITIONS)
        """None: it has to join."""
        self._committed: dict[int, Cursor] = {}
        self._coordinator = ""

    def waits_for(self) -> str | None:
        if self.partitions is None:
            return "a generation"
        for at in self.world.PARTITIONS:
            offset, _, _ = self.group.positions(at)[-1]
            if max(offset, 0) != self.world.ledger.log_of(at).end:
                return f"a commit at the end of partition {at}, not at {offset}"
        return None

    async def step(self) -> None:
        if self.partitions and (not self.read or self.rng.random() < 0.1):
            found = await self._stored_positions()
            if not self.read:
                self.seek(found)
                self._committed = dict(found)
        # As with automatic commits, the next one after a failure has later positions.
        await self.fetch()
        await self.world.linger(self.process, self.rng)
        read = {at: each for at, each in self.read.items() if each != self._committed[at]}
        if read and not await self.commit(self.generation, read):
            self._committed |= read

    # -- the coordinator -----------------------------------------------------------------------

    async def ask(self, request: Any, *expected: Code, wait_s: float = 0.0) -> tuple[Code, Any]:
        address, self._coordinator = self._coordinator or await self._find_coordinator(), ""
        async with self.connected(address, wait_s) as wire:
            response = await wire.call(request)
        result = response if hasattr(response, "error_code") else response.topics[0].partitions[0]
        what = f"{type(request).__name__} at {address} in generation {self.generation}"
        code = self.code_of(what, result, (*MOVED, *expected))
        if code in MOVED:
            raise Retry
        self._coordinator = address
        return code, response

    async def _find_coordinator(self) -> str:
        request = schema("find_coordinator", 3).FindCoordinatorRequest(key=self.group.name)
        async with self.connected_to_any() as wire:
            response = await wire.call(request)
        if self.code_of("coordinator", response, MOVED):
            raise Retry
        return f"{response.host}:{response.port}"

    async def _stored_positions(self) -> dict[int, Cursor]:
        if self.rng.random() < 0.3:
            self._coordinator = ""  # as a client that has just started
        pb, partitions = schema("offset_fetch", 7), tuple(self.partitions)
        known = {at: len(self.group.positions(at)) for at in partitions}
        topic = pb.OffsetFetchRequestTopic(name=self.world.TOPIC, partition_indexes=partitions)
        _, response = await self.ask(
            pb.OffsetFetchRequest(group_id=self.group.name, topics=(topic,))
        )
        found = {}
        for each in response.topics[0].partitions:
            at, offset = each.partition_index, each.committed_offset
            position = offset, each.committed_leader_epoch, each.metadata
            self.group.check_position(at, position, known[at])
            found[at] = Cursor(max(offset, 0), each.committed_leader_epoch)
        return found

    async def commit(self, generation: int, read: dict[int, Cursor]) -> Code:
        pb = schema("offset_commit", 8)
        commit = self.group.new_commit(self.member, generation, read)
        self.world.trace.add(f"{self.process.name}: {commit}")
        partitions = tuple(
            pb.OffsetCommitRequestPartition(
                partition_index=at,
                committed_offset=offset,
                committed_leader_epoch=epoch,
                committed_metadata=metadata,
            )
            for at, (offset, epoch, metadata) in commit.positions.items()
        )
        request = pb.OffsetCommitRequest(
            generation_id_or_member_epoch=generation,
            topics=(pb.OffsetCommitRequestTopic(name=self.world.TOPIC, partitions=partitions),),
            **self.identity,
        )
        refusals = NOT_STORED if self.member else ()
        code, response = await self.ask(request, Code.UNKNOWN_TOPIC_OR_PARTITION, *refusals)
        if any(each.error_code != code for each in response.topics[0].partitions):
            raise Violation(f"{commit} has several outcomes: {response}")
        self.group.committed(commit, code)
        return code

    @property
    def identity(self) -> dict[str, Any]:
        return {
            "group_id": self.group.name,
            "member_id": self.member,
            "group_instance_id": self.instance,
        }


class Member(Consumer):
    """A member of a classic group. Every third one is static."""

    def __init__(self, world: "KafkaClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self.partitions = None
        self.instance = process.name if process.name.endswith("-2") else None
        self._session_s = rng.choice((1.0, 2.0, 4.0))
        self._earlier: tuple[int, dict[int, Cursor]] | None = None
        """An earlier generation, and what this member had read in it."""

    async def step(self) -> None:
        if self.partitions is None:
            await self._join()
            return
        pb, chance = schema("heartbeat", 4), 1.0 if self.world.is_calm else self.rng.random()
        request = pb.HeartbeatRequest(generation_id=self.generation, **self.identity)
        code, _ = await self.ask(request, *NOT_STORED)
        if code is Code.REBALANCE_IN_PROGRESS and self.read:
            await self.commit(self.generation, self.read)
        if code or chance < 0.02:
            self._must_join(code)
        elif chance < 0.04:
            await self._leave()
        elif chance < 0.2 and self._earlier is not None:
            await self.commit(*self._earlier)  # as another thread of the program may do
        else:
            await super().step()

    def _must_join(self, code: Code) -> None:
        self.partitions = None
        if code in (Code.UNKNOWN_MEMBER_ID, Code.FENCED_INSTANCE_ID):
            self.member, self.read, self._earlier = "", {}, None

    async def _leave(self) -> None:
        pb = schema("leave_group", 4)
        who = pb.MemberIdentity(member_id=self.member, group_instance_id=self.instance)
        self._must_join(Code.UNKNOWN_MEMBER_ID)
        request = pb.LeaveGroupRequest(group_id=self.group.name, members=(who,))
        await self.ask(request, Code.UNKNOWN_MEMBER_ID)

    async def _join(self) -> None:
        pb = schema("join_group", 7)
        request = pb.JoinGroupRequest(
            session_timeout=timedelta(seconds=self._session_s),
            rebalance_timeout=timedelta(seconds=_REBALANCE_S),
            protocol_type="consumer",
            protocols=(pb.JoinGroupRequestProtocol(name="random", metadata=b""),),
            **self.identity,
        )
        expected = Code.MEMBER_ID_REQUIRED, *NOT_STORED
        code, joined = await self.ask(request, *expected, wait_s=_REBALANCE_S)
        self.member = joined.member_id
        if code:
            self._must_join(code)
            return
        self.group.joined(self.member, joined.generation_id)
        if joined.generation_id != self.generation:
            self._earlier = (self.generation, self.read) if self.read else self._earlier
            self.generation, self.read = joined.generation_id, {}
        await self.world.linger(self.process, self.rng)
        await self._sync(joined.members)

    async def _sync(self, members: Sequence[Any]) -> None:
        """Each plan differs, so that two of them in one generation are noticed."""
        pb, plan = schema("sync_group", 5), self.rng.getrandbits(32)
        owners = [self.rng.choice(members) for _ in self.world.PARTITIONS] if members else []
        assignments = []
        for each in members:
            partitions = [at for at, owner in enumerate(owners) if owner is each]
            data = json.dumps([plan, each.group_instance_id or each.member_id, partitions]).encode()
            assignments.append(
                pb.SyncGroupRequestAssignment(member_id=each.member_id, assignment=data)
            )
        request = pb.SyncGroupRequest(
            generation_id=self.generation, assignments=tuple(assignments), **self.identity
        )
        code, synced = await self.ask(request, *NOT_STORED, wait_s=_REBALANCE_S)
        if code:
            self._must_join(code)
        else:
            seat = self.instance or self.member
            self.partitions = self.group.synced(seat, self.generation, bytes(synced.assignment))
