"""A simulated cluster with large partitions, and disks that have room for only some of them."""

import asyncio
from dataclasses import replace
from typing import Final

from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.format.records import encode_body
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.types import NodeId, RaftGroupId, RecordData
from sim.history import Violation
from support.moving_cluster import SETTINGS, MovingCluster

MIB: Final = 1 << 20
PARTITION_BYTES: Final = MIB
_BATCHES: Final = 32


class SmallDisks(MovingCluster):
    """The topic ``big`` has one replica of each partition. A copy takes about two seconds.

    A scenario fails as soon as a disk is so full that its node refuses records."""

    def __init__(self, size: int) -> None:
        replication = replace(SETTINGS.replication, catch_up_bytes_s=MIB // 2)
        log = LogConfig(segment_bytes=MIB // 4, tail_cache_bytes=MIB // 16)
        super().__init__(size, replace(SETTINGS, replication=replication, log=log))
        self.after_turn = self._check_no_disk_is_full

    def _check_no_disk_is_full(self) -> None:
        for node in self.nodes.values():
            if node.up and node.host is not None and node.host.space.is_low:
                raise Violation(f"the disk of {node.node_id} is full")

    async def fill(self, *nodes: str) -> list[RaftGroupId]:
        """Create a partition on each of ``nodes``, and return their groups."""
        create = pb.CreateTopic(name="big", partitions=len(nodes), replicas=1, candidates=nodes)
        await self.order(pb.Command(create_topic=create))
        await self.until(lambda: self.metadata.has_topic("big"))
        groups = [each.group for each in self.metadata.topic("big").partitions]
        for group in groups:
            while (leader := self.leader(group)) is None:
                await asyncio.sleep(0.05)
            propose = self.replica(leader, group).propose
            for number in range(_BATCHES):
                value = (b"%d" % number).ljust(PARTITION_BYTES // _BATCHES)
                body = encode_body([RecordData(value)])
                await leader.process.context().run(propose, Draft.of(body, 1, Kind.RECORDS))
        return groups

    def leave_free(self, name: str, free_bytes: int) -> None:
        """Change the size of the node's disk, so that it has this room."""
        node = self.nodes[NodeId(name)]
        node.disk.capacity_bytes = 1 << 40
        used_bytes = node.disk.capacity_bytes - (node.disk.free_bytes() or 0)
        node.disk.capacity_bytes = used_bytes + free_bytes

    async def assign(self, group: RaftGroupId, *wanted: str) -> None:
        """Order the move without the checks of an operator's command, as the cluster does."""
        await self.order(pb.Command(assign_replicas=pb.AssignReplicas(group=group, wanted=wanted)))

    def holders(self, group: RaftGroupId) -> tuple[NodeId, ...]:
        partition = self.metadata.group(group)
        assert partition is not None
        return partition.holders

    def copied_bytes(self, name: str, group: RaftGroupId) -> int:
        """The size of the batches of ``group`` on the node, which must be up."""
        host = self.nodes[NodeId(name)].host
        assert host is not None
        replica = host.replicas.get(group)
        if replica is None or replica.log.last_index == 0:
            return 0
        return replica.log.maintenance.size_bytes()

    def waiting(self) -> dict[str, str]:
        """Why moves wait, as the leaders of their partitions report it."""
        running = (node.controller for node in self.nodes.values() if node.up)
        return {
            name: obstacle
            for controller in running
            if controller is not None
            for name, obstacle in controller.move_room.waiting.items()
        }

    def has_all_records(self, group: RaftGroupId) -> bool:
        leader = self.leader(group)
        return leader is not None and self.replica(leader, group).log.end_offset == _BATCHES
