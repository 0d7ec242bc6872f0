"""A pass over many partitions lets other tasks run, and sees what they change."""

import asyncio
from types import SimpleNamespace

from quorumlog.server.cleaning.open_partitions import OpenPartitions
from quorumlog.server.metadata._pb import metadata_pb2 as pb
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.types import NodeId
from support.steps import let_steps_take
from support.virtual_time import simulated

NODE = NodeId("n0")


@simulated
async def test_a_pass_pauses_and_leaves_out_a_topic_that_is_deleted_meanwhile() -> None:
    metadata = MetadataState()

    def apply(command: pb.Command) -> None:
        result = metadata.apply(command.SerializeToString(), metadata.applied_index + 1)
        assert not result.error, result.message

    topic = pb.CreateTopic(name="t", partitions=300, replicas=1, candidates=[NODE])
    apply(pb.Command(create_topic=topic))
    replica = SimpleNamespace(failure=None, state_machine=PartitionMachine())
    host = SimpleNamespace(replicas={each.group: replica for _, each in metadata.groups_of(NODE)})
    partitions = OpenPartitions(NODE, host, metadata, lambda: asyncio.sleep(0, result=True))
    assert len([each async for each in partitions]) == 300

    let_steps_take(0.00002)
    asyncio.get_running_loop().call_soon(apply, pb.Command(delete_topic=pb.DeleteTopic(name="t")))
    assert 0 < len([each async for each in partitions]) <= 100
