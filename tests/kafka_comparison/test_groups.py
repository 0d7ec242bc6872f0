"""Edge cases of the requests about groups, on the wire. Each group has the name of its topic."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

from kafka_comparison.differences import Difference
from support.comparison.markers import SCENARIOS
from support.comparison.requests import OK, code
from support.comparison.system import WAIT_S, eventually
from support.kafka_wire import batch_of, schema

pytestmark = SCENARIOS

UNKNOWN_MEMBER = "UNKNOWN_MEMBER_ID"
REBALANCING = "REBALANCE_IN_PROGRESS"
NOT_READY = ("COORDINATOR_NOT_AVAILABLE", "COORDINATOR_LOAD_IN_PROGRESS", "NOT_COORDINATOR")


@dataclass
class Member:
    """A client of a group. Without an id, it is a tool that acts from outside."""

    wire: object
    group: str
    instance: str | None = None
    member_id: str = ""
    generation: int = -1

    async def _call(self, request, result_in=lambda response: response):
        """Repeats the request while the coordinator is not ready, as each client does."""

        async def answer():
            result = result_in(await self.wire.call(request))
            return code(result) not in NOT_READY and result

        return await eventually("the coordinator", answer)

    def _identity(self):
        return {
            "group_id": self.group,
            "member_id": self.member_id,
            "group_instance_id": self.instance,
        }

    async def join_once(self, protocols=("range",), kind="consumer", session_s=WAIT_S, version=7):
        pb = schema("join_group", version)
        name = self.group.encode()
        subscription = b"\0\0\0\0\0\1" + len(name).to_bytes(2) + name + b"\xff" * 4
        request = pb.JoinGroupRequest(
            session_timeout=timedelta(seconds=session_s),
            rebalance_timeout=timedelta(seconds=WAIT_S),
            protocol_type=kind,
            protocols=tuple(
                pb.JoinGroupRequestProtocol(name=each, metadata=subscription) for each in protocols
            ),
            **self._identity(),
        )
        response = await self._call(request)
        if code(response) in (OK, "MEMBER_ID_REQUIRED"):
            self.member_id, self.generation = response.member_id, response.generation_id
        return response

    async def join(self, **options):
        response = await self.join_once(**options)
        if code(response) == "MEMBER_ID_REQUIRED":
            response = await self.join_once(**options)
        return response

    async def sync(self, *assignments):
        """Takes pairs of a member and its assignment. Returns the own one, or the error."""
        pb = schema("sync_group", 3)
        request = pb.SyncGroupRequest(
            generation_id=self.generation,
            assignments=tuple(
                pb.SyncGroupRequestAssignment(member_id=member.member_id, assignment=data)
                for member, data in assignments
            ),
            **self._identity(),
        )
        response = await self._call(request)
        return bytes(response.assignment) if code(response) == OK else code(response)

    async def heartbeat(self):
        pb = schema("heartbeat", 4)
        request = pb.HeartbeatRequest(generation_id=self.generation, **self._identity())
        return code(await self._call(request))

    async def wait_for_rebalance(self):
        async def has_begun():
            return await self.heartbeat() == REBALANCING

        await eventually("a rebalance", has_begun)

    async def leave(self):
        pb = schema("leave_group", 4)
        identity = pb.MemberIdentity(member_id=self.member_id, group_instance_id=self.instance)
        response = await self._call(pb.LeaveGroupRequest(group_id=self.group, members=(identity,)))
        return code(response.members[0] if code(response) == OK else response)

    async def commit(self, offset, partition=0, topic=None, metadata=""):
        pb = schema("offset_commit", 8)
        position = pb.OffsetCommitRequestPartition(
            partition_index=partition, committed_offset=offset, committed_metadata=metadata
        )
        request = pb.OffsetCommitRequest(
            generation_id_or_member_epoch=self.generation,
            topics=(pb.OffsetCommitRequestTopic(name=topic or self.group, partitions=(position,)),),
            **self._identity(),
        )
        return code(await self._call(request, lambda response: response.topics[0].partitions[0]))

    async def committed(self, partition=0):
        """Returns the offset and its metadata."""
        pb = schema("offset_fetch", 7)
        topics = (pb.OffsetFetchRequestTopic(name=self.group, partition_indexes=(partition,)),)
        response = await self._call(pb.OffsetFetchRequest(group_id=self.group, topics=topics))
        position = response.topics[0].partitions[0]
        return position.committed_offset, position.metadata

    async def state(self):
        """Returns the state of the group, and the number of its members."""
        request = schema("describe_groups", 5).DescribeGroupsRequest(
            groups=(self.group,), include_authorized_operations=False
        )
        group = await self._call(request, lambda response: response.groups[0])
        return group.group_state, len(group.members)


async def prepare(system, topic):
    """Create the topic with ten records. Kafka creates its topic of positions when a client first
    asks for a coordinator."""
    await system.create_topic(topic)
    async with system.wire() as wire:
        await wire.produce(topic, batch_of(*[b"x"] * 10))

        async def has_coordinator():
            request = schema("find_coordinator", 3).FindCoordinatorRequest(key=topic)
            return code(await wire.call(request)) == OK

        await eventually("a coordinator", has_coordinator)


async def test_a_rebalance_step_by_step(single, topic):
    async def scenario(system, seen):
        await prepare(system, topic)
        async with system.wire() as wire, system.wire() as second_wire:
            first, second = Member(wire, topic), Member(second_wire, topic)
            seen("an unknown group", await first.state(), ("Dead", 0))
            seen("a join without an id", code(await first.join_once()), "MEMBER_ID_REQUIRED")
            joined = await first.join_once()
            seen("the first member leads", joined.leader == first.member_id, True)
            seen(
                "its generation and protocol",
                (first.generation, joined.protocol_name),
                (1, "range"),
            )
            seen("the state before the assignment", await first.state(), ("CompletingRebalance", 1))
            seen("a heartbeat before the assignment", await first.heartbeat(), OK)
            seen("a commit before the assignment", await first.commit(1), REBALANCING)
            seen("the assignment", await first.sync((first, b"all")), b"all")
            seen("the assignment again", await first.sync(), b"all")
            seen("the state after it", await first.state(), ("Stable", 1))

            joining = asyncio.create_task(second.join(protocols=("sticky", "range")))
            await first.wait_for_rebalance()
            seen("the state in a rebalance", await first.state(), ("PreparingRebalance", 2))
            seen("a commit in a rebalance", await first.commit(2), OK)
            seen("a sync in a rebalance", await first.sync(), REBALANCING)
            answers = [await first.join(), await joining]
            seen("the members that each is told", [len(each.members) for each in answers], [2, 0])
            seen("the common protocol", answers[1].protocol_name, "range")
            await first.sync((first, b"all"))
            seen("a member that the leader has left out", await second.sync(), b"")
            await second.join(protocols=("sticky", "range"))
            seen("the generation after an unchanged join", second.generation, 2)

            late = Member(wire, topic, member_id=first.member_id, generation=1)
            answers = [await late.heartbeat(), await late.sync(), await late.commit(3)]
            seen("requests of the last generation", answers, ["ILLEGAL_GENERATION"] * 3)
            seen("leaving", await second.leave(), OK)
            seen("a heartbeat of the other member", await first.heartbeat(), REBALANCING)
            answers = [await second.heartbeat(), await second.commit(3), await second.leave()]
            seen("requests after leaving", answers, [UNKNOWN_MEMBER] * 3)
            await first.leave()
            seen("the state without members", await first.state(), ("Empty", 0))
            seen("the position", await first.committed(), (2, ""))

    await single.compare(scenario)


async def test_joins_that_are_refused(single, topic):
    async def scenario(system, seen):
        await prepare(system, topic)
        async with system.wire() as wire:

            async def join(group=topic, member_id="", **options):
                return code(await Member(wire, group, member_id=member_id).join(**options))

            inconsistent, invalid = "INCONSISTENT_GROUP_PROTOCOL", "INVALID_SESSION_TIMEOUT"
            seen("an id in an unknown group", await join(member_id="invented"), UNKNOWN_MEMBER)
            seen("no group id", await join(""), "INVALID_GROUP_ID")
            seen("no protocol", await join(protocols=()), inconsistent)
            seen("a session of 0.5 s", await join(session_s=0.5), invalid)
            seen("a session of an hour", await join(session_s=3600), invalid)
            short = await join(f"{topic}-short", session_s=5)
            seen("a session of 5 s", short, invalid, Difference.SHORT_SESSIONS.here(OK))
            await join()
            seen("an invented id", await join(member_id="invented"), UNKNOWN_MEMBER)
            seen("another protocol", await join(protocols=("sticky",)), inconsistent)
            seen("another type of protocol", await join(kind="connect"), inconsistent)

    await single.compare(scenario)


async def test_unusual_group_ids(single, topic):
    async def scenario(system, seen):
        await prepare(system, topic)
        async with system.wire() as wire:
            for ending in (
                " x",
                "/app",
                ":v2",
                "$Default",
                "ü🙂*",
                "`;\n\x1b\u202e\0",
                "x" * 20_000,
            ):
                member = Member(wire, topic + ending)
                await member.join()
                await member.sync()
                answers = await member.commit(3, topic=topic), await member.state()
                seen(f"an id with {ending[:9]!r}", answers, (OK, ("Stable", 1)))
                await member.leave()
            nameless = Member(wire, "")
            seen("a commit without an id", await nameless.commit(3, topic=topic), OK)
            seen("a heartbeat without an id", await nameless.heartbeat(), "INVALID_GROUP_ID")

            pb = schema("list_groups", 5)
            request = pb.ListGroupsRequest(states_filter=(), types_filter=("Classic",))
            types = {it.group_id: it.group_type for it in (await wire.call(request)).groups}
            seen("the listed types", [types[f"{topic}/app"], types[""]], ["classic"] * 2)
            request = schema("describe_groups", 6).DescribeGroupsRequest(
                groups=(f"{topic}/missing",), include_authorized_operations=False
            )
            [missing] = (await wire.call(request)).groups
            seen("an unknown group in version 6", code(missing), "GROUP_ID_NOT_FOUND")

    await single.compare(scenario)


async def test_a_static_member_that_is_started_again(single, topic):
    async def scenario(system, seen):
        await prepare(system, topic)
        async with system.wire() as wire:
            old, new = Member(wire, topic, "one"), Member(wire, topic, "one")
            seen("its first join", code(await old.join_once()), OK)
            await old.sync((old, b"all"))
            joined = await new.join_once()
            seen("the generation after the restart", new.generation, old.generation)
            seen("version 7 names it as the leader", joined.leader == new.member_id, False)
            seen("its assignment", await new.sync(), b"all")
            answers = [await old.heartbeat(), await old.commit(1), code(await old.join())]
            seen("requests of the old process", answers, ["FENCED_INSTANCE_ID"] * 3)

            newest = Member(wire, topic, "one")
            joined = await newest.join_once(version=9)
            leads = joined.leader == newest.member_id, joined.skip_assignment, len(joined.members)
            seen("version 9 lets it lead without assigning", leads, (True, True, 1))
            seen("a tool removes it", await Member(wire, topic, "one").leave(), OK)
            seen("its next heartbeat", await newest.heartbeat(), UNKNOWN_MEMBER)

    await single.compare(scenario)


async def test_positions(single, topic):
    async def scenario(system, seen):
        await prepare(system, topic)
        async with system.wire() as wire:
            tool, unknown = Member(wire, topic), "UNKNOWN_TOPIC_OR_PARTITION"
            seen("the position of an unknown group", await tool.committed(), (-1, ""))
            seen("a commit from outside", await tool.commit(5, metadata="note"), OK)
            seen("the position", await tool.committed(), (5, "note"))
            seen("the position in an unknown partition", await tool.committed(1), (-1, ""))
            seen("a commit to an unknown partition", await tool.commit(1, partition=1), unknown)
            seen("a commit to an unknown topic", await tool.commit(1, topic="missing"), unknown)
            too_large = await tool.commit(1, metadata="x" * 5000)
            seen("5 kB of metadata", too_large, "OFFSET_METADATA_TOO_LARGE")
            for offset in (2, 99, -1):
                answers = await tool.commit(offset), await tool.committed()
                seen(f"a commit of {offset}", answers, (OK, (offset, "")))

            member = Member(wire, topic)
            await member.join()
            await member.sync()
            seen("a commit from outside beside a member", await tool.commit(1), UNKNOWN_MEMBER)
            await member.commit(7)
            await member.leave()

            async def is_forgotten():
                return await tool.committed() == (-1, "")

            await system.delete_topic(topic)
            await system.create_topic(topic)
            forgotten = await eventually("the end of the position", is_forgotten)
            seen("a topic that is created again has no position", forgotten, True)

    await single.compare(scenario)
