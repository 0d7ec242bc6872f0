"""The metadata keeps the settings that Kafka's clients have given."""

import pytest

from quorumlog import InvalidArgument
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.topic_config import MAX_KAFKA_SETTINGS_BYTES, ORIGINAL
from quorumlog.server.access.callers import LOCAL_CALLER
from quorumlog.server.metadata.state import MetadataState
from support.brokers import Brokers
from support.cluster_backups import at_a_site
from support.virtual_time import simulated

GIVEN = {"cleanup.policy": "", "segment.ms": "5"}
EDITS = ["cleanup.policy=", "segment.ms=5"]


async def alter(brokers, **config):
    request = pb.AlterTopicRequest(name="t", config=config)
    return await brokers.admin().AlterTopic(request, LOCAL_CALLER)


@simulated
async def test_they_outlast_native_changes_a_deletion_and_a_snapshot():
    async with Brokers("a") as brokers:
        await brokers.create("t", kafka_settings=["preallocate=true", "segment.ms=4"])
        await alter(brokers, kafka_settings=["preallocate", *EDITS])
        assert (await alter(brokers, segment_bytes=1 << 20)).config.kafka_settings == EDITS
        group = brokers.group("t")
        await brokers.propose(delete_topic={"name": "t", "kept_until_ms": 10**15})
        copy = MetadataState()
        copy.restore(brokers.metadata.snapshot())
        assert [each.topic.kafka_settings for each in copy.deleted_topics()] == [GIVEN]
        await brokers.propose(undelete_topic={"first_group": group, "name": "u"})
        assert brokers.metadata.topic("u").kafka_settings == GIVEN


@simulated
async def test_they_are_bounded_also_over_several_changes():
    async with Brokers("a") as brokers:
        half = "x" * (MAX_KAFKA_SETTINGS_BYTES // 2)
        await brokers.create("t", kafka_settings=[f"a={half}"])
        for edits in ([f"b={half}"], ["b"] * (MAX_KAFKA_SETTINGS_BYTES + 1), ["=1"]):
            with pytest.raises(InvalidArgument, match="must"):
                await alter(brokers, kafka_settings=edits)
        assert brokers.metadata.topic("t").kafka_settings == {"a": half}


@pytest.mark.long
@at_a_site
async def test_restores_keep_them(site):
    await site.client.create_topic("t", replicas=3, config={"kafka_settings": EDITS})
    await site.send("t", b"x")
    await site.back_up()
    await site.restore_topic("t", "copy")
    assert site.cluster.metadata.topic("copy").kafka_settings == GIVEN | {ORIGINAL: ""}
