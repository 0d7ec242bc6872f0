"""Concurrent changes of a topic's settings do not combine into one that nobody has asked for."""

import asyncio
from types import SimpleNamespace

import pytest

from quorumlog.protocol.topic_config import ORIGINAL, TopicConfig
from quorumlog.server.kafka.settings.changing import Edit
from quorumlog.server.kafka.settings.shown import Resource
from quorumlog.server.kafka.topic_changes import alter_settings
from support.hooked_cluster import HookedCluster, client_of
from support.virtual_time import simulated

EDITS = [Edit("cleanup.policy", "compact"), Edit("retention.ms", "1000")]


@pytest.mark.parametrize("edits", [EDITS, EDITS[::-1]], ids=["policy first", "limit first"])
@simulated
async def test_a_change_that_was_overtaken_is_computed_again(edits, monkeypatch):
    cluster = HookedCluster(1)
    cluster.add_topic("t")
    broker = cluster.node(cluster.addresses[0]).broker

    async def managed_topic(call, name, operation):
        return broker.metadata.topic(name)

    # The real one proposes a command, and these nodes run in another event loop than the test.
    monkeypatch.setattr("quorumlog.server.kafka.topic_changes.managed_topic", managed_topic)
    async with client_of(cluster) as client:
        call = SimpleNamespace(node=SimpleNamespace(broker=broker), client=client)
        requests = cluster.record("AlterTopic")
        await asyncio.gather(
            *(
                alter_settings(call, Resource.TOPIC, "t", [edit], validate_only=False)
                for edit in edits
            )
        )
    topic = broker.metadata.topic("t")
    assert topic.config == TopicConfig(cleanup="compact")
    given = {name: text for name, text in topic.kafka_settings.items() if ORIGINAL not in name}
    assert given == {"cleanup.policy": "compact", "retention.ms": "1000"}
    assert len(requests) == 3
