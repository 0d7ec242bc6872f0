"""Edge cases of Metadata and ApiVersions, on the wire."""

import struct
import uuid

from support.comparison.markers import SCENARIOS
from support.comparison.requests import OK, code
from support.kafka_wire import schema

pytestmark = SCENARIOS

UNKNOWN = "UNKNOWN_TOPIC_OR_PARTITION"


async def test_topics_that_are_asked_for(single, topic):
    async def scenario(system, seen):
        await system.create_topic(topic, 2)
        async with system.wire() as wire:

            async def errors(*names, create=False):
                return [code(each) for each in (await wire.metadata(names, create)).topics]

            async def by_id(topic_id):
                pb = schema("metadata", 12)
                topics = (pb.MetadataRequestTopic(topic_id=topic_id, name=None),)
                request = pb.MetadataRequest(
                    topics=topics, include_topic_authorized_operations=False
                )
                [described] = (await wire.call(request)).topics
                return code(described), described.name

            seen("no topic", await errors(), [])
            seen("one topic twice", await errors(topic, topic), [OK])
            seen("an unknown topic", await errors(f"{topic}-missing"), [UNKNOWN])
            seen("an invalid name", await errors("a b"), ["INVALID_TOPIC_EXCEPTION"])
            seen("creating it", await errors("a b", create=True), ["INVALID_TOPIC_EXCEPTION"])

            response = await wire.metadata([topic])
            [broker], [described] = response.brokers, response.topics
            seen("the controller is a broker", response.controller_id == broker.node_id, True)
            alone = (broker.node_id,)
            is_complete = [
                (each.leader_id,) == each.replica_nodes == each.isr_nodes == alone
                for each in described.partitions
            ]
            seen("the broker is leader, replica and in sync", is_complete, [True, True])
            seen("a topic by its id", await by_id(described.topic_id), (OK, topic))
            seen("an unknown id", await by_id(uuid.uuid4()), ("UNKNOWN_TOPIC_ID", None))

            await system.delete_topic(topic)
            await system.create_topic(topic)
            seen(
                "the id of a deleted topic",
                await by_id(described.topic_id),
                ("UNKNOWN_TOPIC_ID", None),
            )

    await single.compare(scenario)


async def test_requests_that_a_broker_does_not_know(single):
    async def scenario(system, seen):
        async def answer(key, version):
            """Returns the error code in the answer. None: the broker has closed the connection."""
            header = struct.pack(">hhihb", key, version, 1, -1, 0)
            async with system.wire() as wire:
                wire.write(len(header).to_bytes(4) + header)
                size = await wire.reader.read(4)
                if not size:
                    return None
                return int.from_bytes((await wire.reader.readexactly(int.from_bytes(size)))[4:6])

        api_versions, metadata, unsupported_version = 18, 3, 35
        seen("a future version of ApiVersions", await answer(api_versions, 99), unsupported_version)
        seen("a future version of Metadata", await answer(metadata, 99), None)
        seen("an unknown request", await answer(999, 0), None)

    await single.compare(scenario)
