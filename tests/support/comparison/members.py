"""Members of a group that the broker assigns, on the wire, for a system of one broker.

A group reads the topic of its own name, unless a member says otherwise.
"""

import struct
from dataclasses import dataclass, field, replace
from datetime import timedelta

from quorumlog.protocol.kafka_assignments import encode_assignment, partitions_at
from support.comparison.requests import OK, code
from support.comparison.system import WAIT_S, eventually
from support.comparison.transactions import answer
from support.kafka_wire import schema

JOINS, LEAVES, AWAY = 0, -1, -2
"""The epochs that have a meaning of their own."""

_TIMEOUT = timedelta(seconds=WAIT_S)
_UNCHANGED = timedelta(milliseconds=-1)


@dataclass
class Consumer:
    """A member of the new protocol, which takes and gives up partitions as soon as it is told.

    ``owned`` has pairs of a topic id and a partition. Requests return the name of their error.
    """

    wire: object
    group: str
    id: str
    instance: str | None = None
    epoch: int = JOINS
    owned: frozenset = frozenset()
    response: object = None

    @property
    def partitions(self):
        return {partition for _, partition in self.owned}

    def copy(self, **changes):
        """A member that sends the requests which this one would send now."""
        return replace(self, **changes)

    async def send(self, version=1, **fields):
        """A heartbeat that has only the member's ids, its epoch and ``fields``."""
        pb = schema("consumer_group_heartbeat", version)
        if (owned := fields.pop("owned", None)) is not None:
            fields["topic_partitions"] = tuple(
                pb.TopicPartitions(
                    topic_id=topic_id, partitions=tuple(n for id, n in owned if id == topic_id)
                )
                for topic_id in {topic_id for topic_id, _ in owned}
            )
        own = {
            "group_id": self.group,
            "member_id": self.id,
            "instance_id": self.instance,
            "member_epoch": self.epoch,
            "rebalance_timeout": _UNCHANGED,
            "subscribed_topic_names": None,
            "topic_partitions": None,
        }
        response = await answer(self.wire, pb.ConsumerGroupHeartbeatRequest(**own | fields))
        self.response = response
        if code(response) == OK:
            self.id, self.epoch = response.member_id or self.id, response.member_epoch
        if response.assignment is not None:
            topics = response.assignment.topic_partitions
            self.owned = frozenset((it.topic_id, n) for it in topics for n in it.partitions)
        return code(response)

    async def send_all(self, **fields):
        """A heartbeat with all fields, as a client sends it after an error."""
        full = {"rebalance_timeout": _TIMEOUT, "subscribed_topic_names": (self.group,)}
        return await self.send(**full | {"owned": self.owned} | fields)

    async def join(self, **fields):
        return await self.send_all(**{"member_epoch": JOINS, "owned": ()} | fields)

    async def beat(self):
        return await self.send(owned=self.owned)

    async def leave(self, epoch=LEAVES):
        return await self.send(member_epoch=epoch)

    async def until_told(self, count):
        """Send heartbeats until it is told to have ``count`` partitions, without confirming."""

        async def is_told():
            assert await self.beat() == OK
            return len(self.owned) == count

        await eventually(f"{count} partitions for {self.id}", is_told)

    async def commit(self, partition, offset=1, version=9):
        pb = schema("offset_commit", version)
        position = pb.OffsetCommitRequestPartition(
            partition_index=partition, committed_offset=offset, committed_metadata=""
        )
        request = pb.OffsetCommitRequest(
            group_id=self.group,
            generation_id_or_member_epoch=self.epoch,
            member_id=self.id,
            group_instance_id=self.instance,
            topics=(pb.OffsetCommitRequestTopic(name=self.group, partitions=(position,)),),
        )
        return code(await answer(self.wire, request, lambda it: it.topics[0].partitions[0]))

    async def committed(self, partition):
        """The offset, or the name of the error."""
        pb = schema("offset_fetch", 9)
        topics = (pb.OffsetFetchRequestTopics(name=self.group, partition_indexes=(partition,)),)
        asked = pb.OffsetFetchRequestGroup(
            group_id=self.group, member_id=self.id, member_epoch=self.epoch, topics=topics
        )
        request = pb.OffsetFetchRequest(groups=(asked,))
        group = await answer(self.wire, request, lambda it: it.groups[0])
        return group.topics[0].partitions[0].committed_offset if code(group) == OK else code(group)


@dataclass
class ClassicConsumer:
    """A cooperative member of the classic protocol. As a leader, it takes ``everything``."""

    wire: object
    group: str
    everything: set
    instance: str | None = None
    kind: str = "consumer"
    protocol: str = "sticky"
    user_data: bytes = b""
    id: str = ""
    generation: int = -1
    partitions: set = field(default_factory=set)
    leads: bool = False

    @property
    def _identity(self):
        return {"group_id": self.group, "member_id": self.id, "group_instance_id": self.instance}

    def _encoded(self, partitions):
        """Without the version before them, and without the assignor's data."""
        return encode_assignment((self.group, each) for each in partitions)[2:-4]

    async def join(self):
        """Join, and ask for the assignment."""
        pb, name = schema("join_group", 7), self.group.encode()
        subscription = struct.pack(">hih", 1, 1, len(name)) + name + b"\xff" * 4
        metadata = subscription + self._encoded(self.partitions)
        request = pb.JoinGroupRequest(
            session_timeout=_TIMEOUT,
            rebalance_timeout=_TIMEOUT,
            protocol_type=self.kind,
            protocols=(pb.JoinGroupRequestProtocol(name=self.protocol, metadata=metadata),),
            **self._identity,
        )
        joined = await answer(self.wire, request)
        if code(joined) == "MEMBER_ID_REQUIRED":
            self.id = joined.member_id
            return await self.join()
        if code(joined) != OK:
            return code(joined)
        self.id, self.generation = joined.member_id, joined.generation_id
        self.leads = joined.leader == self.id
        return await self.sync()

    async def sync(self):
        pb = schema("sync_group", 3)
        user_data = len(self.user_data).to_bytes(4) + self.user_data
        own = pb.SyncGroupRequestAssignment(
            member_id=self.id, assignment=b"\0\0" + self._encoded(self.everything) + user_data
        )
        request = pb.SyncGroupRequest(
            generation_id=self.generation,
            assignments=(own,) if self.leads else (),
            **self._identity,
        )
        synced = await answer(self.wire, request)
        if code(synced) == OK:
            self.partitions = {number for _, number in partitions_at(synced.assignment, 2)[0]}
        return code(synced)

    async def heartbeat(self):
        pb = schema("heartbeat", 4)
        request = pb.HeartbeatRequest(generation_id=self.generation, **self._identity)
        return code(await answer(self.wire, request))

    async def beat(self):
        """A heartbeat, and the join for which it may ask."""
        if (error := await self.heartbeat()) == "REBALANCE_IN_PROGRESS":
            error = await self.join()
        return OK if error == "REBALANCE_IN_PROGRESS" else error

    async def leave(self):
        pb = schema("leave_group", 4)
        identity = pb.MemberIdentity(member_id=self.id, group_instance_id=self.instance)
        request = pb.LeaveGroupRequest(group_id=self.group, members=(identity,))
        response = await answer(self.wire, request)
        return code(response.members[0] if code(response) == OK else response)

    async def commit(self, partition, offset=1):
        as_new = Consumer(self.wire, self.group, self.id, self.instance, self.generation)
        return await as_new.commit(partition, offset, version=8)


async def settle(members, counts):
    """Send heartbeats until the members have confirmed these numbers of partitions, in any order.
    No partition of the group's topic may have two owners meanwhile."""

    def shares():
        return [len(getattr(each, "owned", each.partitions)) for each in members]

    async def is_settled():
        before = shares()
        for member in members:
            assert await member.beat() == OK
            owned = [partition for each in members for partition in each.partitions]
            assert len(owned) == len(set(owned))
        return before == shares() and sorted(before) == sorted(counts)

    await eventually(f"the shares {counts}", is_settled)
