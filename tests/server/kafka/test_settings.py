"""What the settings of Kafka do to a topic and to its batches, in virtual time."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from random import Random

import pytest

from quorumlog import TopicConfig
from quorumlog.log.format.batch import Draft, Kind, iterate_batches
from quorumlog.log.format.records import decode_records, encode_body
from quorumlog.protocol.topic_config import with_kafka_edits
from quorumlog.server.cleaning.retention import RetentionConfig
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.settings import shown
from quorumlog.server.kafka.settings.changing import Edit, Operation, change_of
from quorumlog.server.kafka.settings.definitions import DEFINITIONS
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.types import RecordData
from support.brokers import Brokers
from support.kafka_assignments import create, three_brokers
from support.kafka_batches import Sent, batches_in, built, records_in
from support.kafka_wire import schema, session_of
from support.virtual_time import simulated

LONGEST = str(2**63 - 1)
TOPIC_RESOURCE = 2
TIERED = {"remote.storage.enable": "true", "local.retention.ms": "7"}


class Settings:
    """The settings of a topic with three replicas, which a node changes and shows."""

    def __init__(self, node, **config):
        self.node, self.config, self.stored = node, TopicConfig(**config), {}

    def edit(self, settings, **options):
        """The value None deletes a setting."""
        edits = [
            Edit(name, value, Operation.DELETE if value is None else Operation.SET)
            for name, value in settings.items()
        ]
        change = change_of(self.node, self.config, 3, self.stored, edits, **options)
        self.config, self.stored = change.config, change.stored

    def own(self):
        settings = shown.of_topic(self.node, self.config, 3, self.stored)
        return {each.name: each.value for each in settings if each.source is shown.Source.TOPIC}


@asynccontextmanager
async def node_with_a_bucket():
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        brokers.broker.check_has_bucket = lambda: None
        yield wire.node


@asynccontextmanager
async def topic_with(*settings, **config):
    async with Brokers("a") as brokers, session_of(brokers) as wire:
        await brokers.create("t", kafka_settings=settings, **config)
        yield brokers, wire


async def code_for(wire, *records, compression="none"):
    return (await wire.produce("t", built(records, compression))).error_code


# -- changing and showing --------------------------------------------------------------------------

VALUES = {
    "cleanup.policy": ["", "delete", "compact", "compact,delete", "delete,compact"],
    "retention.ms": ["-1", "0", "5000", LONGEST],
    "retention.bytes": ["-7", "-1", "1000", "1000000"],
    "segment.bytes": ["1048576", str(2**31 - 1)],
    "min.compaction.lag.ms": ["-1", "0", "60000", LONGEST],
    "max.compaction.lag.ms": ["-1", "0", "1", "86400000", LONGEST],
    "delete.retention.ms": ["-1", "0", "86400000", LONGEST],
    "compression.type": ["producer", "gzip"],
    "remote.storage.enable": ["true", "FALSE"],
    "remote.log.copy.disable": ["true", "false"],
    "local.retention.ms": ["-2", "-1", "0", "7"],
    "local.retention.bytes": ["-2", "-1", "5"],
    "min.insync.replicas": ["1", "2"],
    "min.cleanable.dirty.ratio": ["0.50", "1"],
}


@pytest.mark.long
@simulated
async def test_after_any_edits_a_topic_shows_exactly_what_was_set_and_behaves_as_a_new_one():
    rng, accepted = Random(1), 0
    async with node_with_a_bucket() as node:
        topic, expected = Settings(node), {}
        for _ in range(300):
            edits = {name: rng.choice([None, *VALUES[name]]) for name in rng.sample([*VALUES], 3)}
            try:
                topic.edit(edits)
            except Refusal:
                continue
            accepted += 1
            expected = {name: text for name, text in (expected | edits).items() if text is not None}
            assert topic.own() == expected
            new = Settings(node)
            new.edit(expected)
            assert new.config == topic.config
    assert accepted > 150


@simulated
async def test_all_settings_can_be_written_back_and_fit_into_the_metadata():
    async with node_with_a_bucket() as node:
        topic = Settings(node, max_compaction_lag_ms=0, segment_bytes=2**31, local_retention_ms=5)
        before = topic.config
        read = {each.name: each.value for each in shown.of_topic(node, before, 3, {})}
        topic.edit(read, resets_others=True)
        assert (topic.own(), topic.config) == (read, before)
    with_kafka_edits({}, [f"{name}={LONGEST}" for name in DEFINITIONS])


# Debezium creates only the topic of its schema history. That of signals has the defaults, and
# Connect creates those of tables and notifications, here with the examples of Debezium's manual.
OF_PROGRAMS = {
    "history of Debezium": f"cleanup.policy=delete retention.ms={LONGEST} retention.bytes=-1",
    "signals of Debezium": "",
    "tables of Debezium": "cleanup.policy=compact compression.type=lz4",
    "inventory of Debezium": "cleanup.policy=compact delete.retention.ms=7776000000",
    "logs of Debezium": "cleanup.policy=delete retention.ms=7776000000 compression.type=lz4",
    "each internal topic of Connect": "cleanup.policy=compact",
    "windows of Streams": "cleanup.policy=compact,delete retention.ms=90000000",
    "repartitions of Streams": "cleanup.policy=delete retention.ms=-1 segment.bytes=52428800",
    "versions of Streams": "cleanup.policy=compact min.compaction.lag.ms=90000000",
    "a manifest for Strimzi": "retention.bytes=-1 min.cleanable.dirty.ratio=0 segment.ms=100",
}


@simulated
async def test_the_settings_of_programs_read_back_and_can_be_written_with_the_defaults():
    async with node_with_a_bucket() as node:
        for program, line in OF_PROGRAMS.items():
            topic, settings = Settings(node), with_kafka_edits({}, line.split())
            topic.edit(settings)
            assert topic.own() == settings, program
            shown_settings = shown.of_topic(node, topic.config, 3, topic.stored)
            read = {each.name: each.value for each in shown_settings}
            topic.edit(read, resets_others=True)
            assert topic.own() == read, program


@simulated
async def test_programs_create_their_topics_and_find_their_settings():
    pb = schema("describe_configs", 4)
    async with three_brokers() as (_, wire):
        for program, line in OF_PROGRAMS.items():
            topic, settings = program.replace(" ", "-"), with_kafka_edits({}, line.split())
            assert await create(wire, topic, {}, 1, settings=settings) == "NONE", program
            resource = pb.DescribeConfigsResource(
                resource_type=TOPIC_RESOURCE, resource_name=topic, configuration_keys=None
            )
            [result] = (await wire.call(pb.DescribeConfigsRequest(resources=(resource,)))).results
            own = [each for each in result.configs if each.config_source == shown.Source.TOPIC]
            assert {each.name: each.value for each in own} == settings, program


OF_RELEASE_0_3 = {
    "delete.retention.ms=-1": {"tombstone_retention_ms": -1},
    "min.compaction.lag.ms=-1": {"min_compaction_lag_ms": -1},
    "max.compaction.lag.ms=-1": {"max_compaction_lag_ms": -1},
    "min.compaction.lag.ms=9 max.compaction.lag.ms=0": {
        "min_compaction_lag_ms": 9,
        "max_compaction_lag_ms": 0,
    },
    "segment.bytes=-1": {},
    "segment.bytes=2147483648": {"segment_bytes": 2**31},
    "segment.ms=0 segment.index.bytes=1 min.cleanable.dirty.ratio=50": {},
    "flush.messages=0 flush.ms=0.5": {},
    "compression.type=PRODUCER message.timestamp.type=createtime": {},
}


@simulated
async def test_values_that_only_release_0_3_has_accepted_keep_their_meaning():
    async with node_with_a_bucket() as node:
        for line, fields in OF_RELEASE_0_3.items():
            topic = Settings(node)
            topic.edit(with_kafka_edits({}, line.split()))
            assert topic.config == TopicConfig(**fields), line
            # The texts can be checked against other fields too.
            topic.config = replace(topic.config, fsync="interval")
            assert not any(name.startswith("flush.") for name in topic.own()), line


@simulated
async def test_a_native_change_outdates_only_the_settings_that_it_makes_untrue():
    async with node_with_a_bucket() as node:
        topic = Settings(node)
        kept = {"segment.ms": "5", "retention.bytes": "-1"}
        topic.edit(kept | {"cleanup.policy": "compact", "retention.ms": "9", "flush.ms": "0"})
        topic.config = replace(topic.config, cleanup="delete", fsync="interval")
        assert topic.own() == kept
        topic.edit({"preallocate": "true"})
        assert topic.config == TopicConfig(fsync="interval")
        assert topic.stored == kept | {"preallocate": "true"}


@simulated
async def test_local_retention_is_set_paused_and_ended():
    async with node_with_a_bucket() as node:
        topic = Settings(node)
        topic.edit({"local.retention.ms": "7"})
        assert topic.config == TopicConfig()
        topic.edit({"remote.storage.enable": "true"})
        assert topic.config == TopicConfig(local_retention_ms=7)
        for name, value in (
            ("remote.storage.enable", None),
            ("cleanup.policy", "compact"),
            ("retention.ms", "6"),
        ):
            with pytest.raises(Refusal, match=name):
                topic.edit({name: value})
        for pause in ({"remote.log.copy.disable": "true"}, {"remote.storage.enable": "false"}):
            topic.edit(TIERED | pause, resets_others=True)
            assert topic.config == TopicConfig()


@simulated
async def test_an_operators_local_retention_is_shown_and_outlasts_a_replacement():
    async with node_with_a_bucket() as node:
        topic = Settings(node, local_retention_ms=7)
        for _ in range(2):
            topic.edit({"retention.ms": "9"}, resets_others=True)
            assert topic.own() == TIERED | {"retention.ms": "9"}
        assert topic.config == TopicConfig(retention_ms=9, local_retention_ms=7)
        topic.edit({"retention.ms": "5"})
        assert topic.config == TopicConfig(retention_ms=5, local_retention_ms=7)


@simulated
async def test_more_replicas_than_a_majority_cannot_be_promised():
    async with node_with_a_bucket() as node:
        with pytest.raises(Refusal, match="set it to 2"):
            Settings(node).edit({"min.insync.replicas": "3"})


# -- producing -------------------------------------------------------------------------------------


@simulated
async def test_the_limit_of_a_topic_applies_to_the_batch_as_it_was_sent():
    record = Sent(bytes(500))
    async with topic_with(f"max.message.bytes={len(built([record]))}") as (brokers, wire):
        assert await code_for(wire, record) == Code.NONE
        assert await code_for(wire, Sent(bytes(501))) == Code.MESSAGE_TOO_LARGE
        assert await code_for(wire, *[record] * 20, compression="gzip") == Code.NONE
        native = Draft.of(encode_body([RecordData(bytes(1000))]), 1)
        assert (await brokers.broker.produce("t", 0, native)).base_offset == 21


@simulated
async def test_a_high_limit_admits_records_above_that_of_the_node():
    async with topic_with("max.message.bytes=10000000") as (_, wire):
        large = Sent(bytes(2 << 20))
        assert await code_for(wire, large) == Code.NONE
        for records, reason in (
            ([Sent(bytes(3 << 20))], "3145728 bytes in one record, which no max.message.bytes"),
            ([large, large], "4194304 bytes without compression, which no setting"),
        ):
            result = await wire.produce("t", built(records))
            assert result.error_code == Code.MESSAGE_TOO_LARGE
            assert reason in result.error_message
        (found,) = await wire.fetch("t", 0)
        assert records_in(bytes(found.records)) == {0: large}


@pytest.mark.parametrize("key_index", [False, True])
@simulated
async def test_times_beyond_the_limits_are_refused(key_index):
    limits = "message.timestamp.difference.max.ms=500", "message.timestamp.after.max.ms=100"
    async with topic_with(*limits, key_index=key_index) as (brokers, wire):
        brokers.broker.cluster_time_ms = lambda: 10_000
        codes = [
            await code_for(wire, Sent(time_ms=10_000), Sent(time_ms=time_ms))
            for time_ms in (9499, 10_101, 9500, 10_100, -1)
        ]
        assert codes == [Code.INVALID_TIMESTAMP] * 2 + [Code.NONE] * 3


@pytest.mark.parametrize("key_index", [False, True])
@simulated
async def test_every_reader_gets_the_time_of_the_append(key_index):
    settings = "message.timestamp.type=LogAppendTime", "message.timestamp.after.max.ms=0"
    async with topic_with(*settings, key_index=key_index) as (brokers, wire):
        batch = built([Sent(bytes(99), b"a"), Sent(bytes(99), b"b", time_ms=5)], "gzip", (7, 0, 0))
        first = await wire.produce("t", batch)
        time_ms = brokers.now_ms
        assert first.log_append_time.timestamp() * 1000 == pytest.approx(time_ms)
        brokers.now_ms += 50
        assert await wire.produce("t", batch) == first

        (found,) = await wire.fetch("t", 0)
        (fetched,) = batches_in(bytes(found.records))
        assert (fetched.timestamp_type, fetched.compression_type) == (1, 1)
        assert [each.timestamp for each in fetched] == [time_ms] * 2
        assert [(await wire.offset_at("t", time_ms + n)).offset for n in (0, 1)] == [0, -1]

        data = (await brokers.broker.fetch("t", 0, 0, 1 << 20, 0)).data
        (stored,) = (each for each in iterate_batches(data) if each.header.kind is Kind.RECORDS)
        records = decode_records(stored.header, stored.body)
        assert [each.event_time_ms for each in records] == [time_ms] * 2


@pytest.mark.parametrize("compression", ["none", "gzip"])
@simulated
async def test_compaction_keeps_the_times_of_the_appends(compression, monkeypatch):
    monkeypatch.setattr(Brokers, "retention", RetentionConfig(interval_s=0.25))
    config = {"cleanup": "compact", "min_compaction_lag_ms": 0, "max_compaction_lag_ms": 500}
    async with topic_with("message.timestamp.type=LogAppendTime", **config) as (brokers, wire):
        first_ms = brokers.now_ms
        for keys in (b"a", b"b", b"c"), (b"b",):
            records = [Sent(bytes(99), key, time_ms=5) for key in keys]
            assert await code_for(wire, *records, compression=compression) == Code.NONE
            brokers.now_ms += 50
        await asyncio.sleep(3)

        times = {}
        for offset in 0, 3:
            (found,) = await wire.fetch("t", offset)
            for batch in batches_in(bytes(found.records)):
                times |= {each.offset: (each.timestamp_type, each.timestamp) for each in batch}
        assert times == {0: (1, first_ms), 2: (1, first_ms), 3: (1, first_ms + 50)}
        assert (await wire.offset_at("t", first_ms + 1)).offset == 3


@simulated
async def test_texts_that_kafka_would_refuse_have_no_effect_and_are_not_shown():
    async with topic_with("max.message.bytes=x", "retention.ms=5", "odd=1") as (brokers, wire):
        assert await code_for(wire, Sent()) == Code.NONE
        topic = Settings(wire.node)
        topic.stored = brokers.metadata.topic("t").kafka_settings
        assert topic.own() == {}
