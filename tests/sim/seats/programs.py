"""The programs of one group. The Kafka clients take their records from the committed log, because
other workloads check the fetches."""

import asyncio
import random
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from quorumlog.client.consuming.consumer import AsyncConsumer
from quorumlog.server.kafka.wire.codes import Code
from sim.clock import SimClock
from sim.kafka import seeds as kafka_seeds
from sim.kafka.clients import Retry
from sim.kafka.group_ledger import NOT_STORED, Commit
from sim.kafka.topic_ledger import Change
from sim.process import Process
from sim.seats.memberships import (
    REBALANCE_S,
    ClassicMembership,
    Membership,
    NewMembership,
    ask_coordinator,
)
from sim.seats.seeds import NEW
from sim.transactions import requests
from sim.transactions.producers import Fenced, TransactionalProducer
from support.faults.group_programs import INPUTS, Program
from support.kafka_wire import schema

if TYPE_CHECKING:
    from sim.seats.workload import SeatedClients

_REFUSALS: Final = (*NOT_STORED, Code.STALE_MEMBER_EPOCH, Code.UNKNOWN_TOPIC_OR_PARTITION)
_RESTART_CHANCE: Final = 0.02
_SLOW_REVOCATION_CHANCE: Final = 0.3
_STALE_COMMIT_CHANCE: Final = 0.15
_LATE_END_CHANCE: Final = 0.1


class Application(TransactionalProducer):
    """One instance of a program. It closes its consumer for each change of the protocol, and
    sometimes without one."""

    world: "SeatedClients"

    def __init__(self, world: "SeatedClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self.membership: Membership | None = None
        self._read: dict[int, int] = {}
        """The next offset of each partition whose position it has fetched."""

    def waits_for(self) -> str | None:
        member = self.membership
        has_joined = member is not None and member.id in self.world.group.members
        is_final = has_joined and member.protocol == self.world.swarm.protocols[-1]
        return None if is_final else "its last membership"

    async def step(self) -> None:
        world = self.world
        if world.must_stop:
            self.has_stopped = True
            return
        protocol = world.protocol_of(self.process.name)
        restarts = not world.is_calm and self.rng.random() < _RESTART_CHANCE
        if self.membership is not None and (restarts or self.membership.protocol != protocol):
            await self.membership.leave()
            self.membership = None
        if self.membership is None:
            kind = NewMembership if protocol == NEW else ClassicMembership
            self.membership = kind(self, protocol)
        await self.membership.poll()
        await self.work()
        await asyncio.sleep(self.rng.uniform(0, 0.1))
        await world.linger(self.process, self.rng)

    async def finish_with(self, partitions: Sequence[int]) -> None:
        """Its callback before it gives partitions up. A few take longer than the group waits."""
        if not self.world.is_calm and self.rng.random() < _SLOW_REVOCATION_CHANCE:
            self.world.counts["slow revocations"] += 1
            await asyncio.sleep(self.rng.uniform(0, self.rng.choice((0.3, 0.3, 1.5)) * REBALANCE_S))

    def keep_only(self, partitions: Collection[int]) -> None:
        self._read = {at: offset for at, offset in self._read.items() if at in partitions}

    async def _process(self) -> dict[int, range]:
        """Returns the offsets of the records, by partition."""
        if new := sorted(self.membership.owned - self._read.keys()):
            self._read |= await self._fetch_offsets(new)
        done = {}
        for at, offset in self._read.items():
            if offsets := range(offset, self.world.end_of(at))[: self.rng.choice((2, 100))]:
                self.world.group.processed(at, offsets)
                done[at] = offsets
        self._read |= {at: offsets.stop for at, offsets in done.items()}
        return done

    async def _fetch_offsets(self, partitions: Sequence[int]) -> dict[int, int]:
        pb, member = schema("offset_fetch", 9), self.membership
        is_new = member.protocol == NEW
        group = pb.OffsetFetchRequestGroup(
            group_id=self.world.group.name,
            topics=(pb.OffsetFetchRequestTopics(name=INPUTS, partition_indexes=tuple(partitions)),),
            **({"member_id": member.id, "member_epoch": member.epoch} if is_new else {}),
        )
        request = pb.OffsetFetchRequest(groups=(group,), require_stable=True)
        _, response = await ask_coordinator(self, request, *_REFUSALS, Code.UNSTABLE_OFFSET_COMMIT)
        return {
            each.partition_index: max(each.committed_offset, 0)
            for topic in response.groups[0].topics
            for each in topic.partitions
            if not each.error_code
        }

    def _new_commit(self, epoch: int, offsets: dict[int, int]) -> Commit:
        read = {at: (offset, -1) for at, offset in offsets.items()}
        commit = self.world.group.new_commit(self.membership.id, epoch, read)
        self.world.trace.add(f"{self.process.name}: {commit}")
        return commit


class Consumer(Application):
    """Commits now and then, and before it gives partitions up."""

    def __init__(self, world: "SeatedClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self._earlier: list[tuple[int, dict[int, int]]] = []
        """The epochs and offsets of its commits."""

    async def work(self) -> None:
        await self._process()
        stored, is_calm = self.world.group.offsets, self.world.is_calm
        changed = {at: offset for at, offset in self._read.items() if offset != stored[at]}
        if changed and (is_calm or self.rng.random() < 0.5):
            self._earlier.append((self.membership.epoch, changed))
            await self._commit(self.membership.epoch, changed)
        elif self._earlier and not is_calm and self.rng.random() < _STALE_COMMIT_CHANCE:
            await self._commit(*self.rng.choice(self._earlier[-5:]))  # as another thread may do

    async def finish_with(self, partitions: Sequence[int]) -> None:
        await super().finish_with(partitions)
        if offsets := {at: self._read[at] for at in partitions if at in self._read}:
            with suppress(Retry):
                await self._commit(self.membership.epoch, offsets)

    async def _commit(self, epoch: int, offsets: dict[int, int]) -> None:
        pb, commit = schema("offset_commit", 9), self._new_commit(epoch, offsets)
        partitions = tuple(
            pb.OffsetCommitRequestPartition(
                partition_index=at, committed_offset=offset, committed_metadata=metadata
            )
            for at, (offset, _, metadata) in commit.positions.items()
        )
        request = pb.OffsetCommitRequest(
            group_id=self.world.group.name,
            generation_id_or_member_epoch=epoch,
            member_id=commit.member,
            group_instance_id=self.membership.instance,
            topics=(pb.OffsetCommitRequestTopic(name=INPUTS, partitions=partitions),),
        )
        code, _ = await ask_coordinator(self, request, *_REFUSALS)
        if code is not Code.UNKNOWN_TOPIC_OR_PARTITION:
            self.world.group.committed(commit, code)


class Pipeline(Application):
    """Writes one batch for the records that it has processed, and commits their offsets in the same
    transaction. After an abort, it goes back to the positions of its group."""

    FENCING = (*TransactionalProducer.FENCING, *NOT_STORED)

    def __init__(self, world: "SeatedClients", process: Process, rng: random.Random) -> None:
        super().__init__(world, process, rng)
        self.version = rng.choice((1, 2))

    async def work(self) -> None:
        try:
            if self.needs_epoch:
                await self._initialize()
            inputs = await self._process()
            if inputs and not await self._copy(inputs):
                self._read = {}
        except Fenced:
            self.world.counts["fenced pipelines"] += 1
            self.needs_epoch, self._read = True, {}
            if self.rng.random() < 0.5:
                self._producer = None

    async def _copy(self, inputs: dict[int, range]) -> bool:
        """Returns whether the transaction is committed."""
        transaction, group = self.begin(), self.world.group.name
        self.world.copies[transaction] = inputs
        offsets = {at: each.stop for at, each in inputs.items()}
        commit = self._new_commit(self.membership.epoch, offsets)
        await self.write(transaction, {0: [Change(b"copy", is_tombstone=False)]})
        if self.version == 1:
            await self.ask(self._coordinator, requests.add_offsets(transaction, group))
        request = replace(
            requests.commit_offsets(self.version, transaction, group, INPUTS, commit),
            generation_id=commit.generation,
            member_id=commit.member,
            group_instance_id=self.membership.instance,
        )
        await self.ask(requests.CoordinatorOf(group, requests.GROUP_KEY), request)
        if not self.world.is_calm and self.rng.random() < _LATE_END_CHANCE:
            # The next owners get the partitions while their offsets are pending.
            await self.membership.leave()
            self.membership = None
            await asyncio.sleep(self.rng.uniform(0, 1.0))
        await self.world.linger(self.process, self.rng)
        return await self.finish(transaction)


class NativeMember(Program):
    """Uses the real client. Beside pipelines, it commits in transactions too."""

    def __init__(self, world: "SeatedClients", process: Process, rng: random.Random) -> None:
        super().__init__(world.group.name, rng, (2.0, 4.0), world.swarm.fault_duration_s / 2)
        self.process = process
        self._world = world

    def waits_for(self) -> str | None:
        return None

    async def run(self) -> None:
        world = self._world
        while world.swarm.kafka_groups == kafka_seeds.MOVED and not world.group.was_shared:
            await asyncio.sleep(0.2)
            world.group.catch_up()
        servers, clock = world.machines.servers, SimClock(world.loop)
        async with world.fabric.new_client(servers, self.process, self.rng, 2.0, clock) as client:
            await super().run(client)

    def now_s(self) -> float:
        self.is_calm, self.is_over = self._world.is_calm, self._world.must_stop
        return self._world.loop.time()

    def got(self, held: AsyncConsumer[bytes]) -> None:
        self._world.group.natives[self.process] = held

    def report(self, event: str, at_s: float, *fields: Any) -> None:
        if event == "owns":
            self._world.group.native_reads(fields[0])
        elif event == "read":
            partition, offset, *_ = fields
            self._world.trace.add(f"{self.process.name} reads {partition}/{offset}")
            self._world.group.processed(partition, range(offset, offset + 1))

    async def linger(self) -> None:
        await self._world.linger(self.process, self.rng)
