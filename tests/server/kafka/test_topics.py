"""Kafka's admin clients create, change and delete topics."""

import json
import shlex
from contextlib import ExitStack, closing
from functools import partial
from uuid import uuid4

import kafka.admin
import kafka.errors
import pytest
from confluent_kafka import KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewPartitions,
    NewTopic,
)

from quorumlog import Rule, TopicConfig, UnsafeChange
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.testing import Cluster
from support import command_line
from support.kafka_java import needs_java, output_of, tool
from support.kafka_wire import connected, schema
from support.permissions import token_settings
from support.waiting import wait_for

pytestmark = pytest.mark.cluster

LONGEST = str(2**63 - 1)
UNKNOWN = Code.UNKNOWN_TOPIC_OR_PARTITION
NO_LEADER_YET = (KafkaError._NOENT, Code.LEADER_NOT_AVAILABLE, Code.NOT_LEADER_OR_FOLLOWER)


def error_of(futures):
    (future,) = futures.values()
    try:
        future.result()
    except KafkaException as error:
        return error.args[0]
    return None


def code_of(futures):
    error = error_of(futures)
    return Code.NONE if error is None else Code(error.code())


class Admin:
    """confluent-kafka's admin client. A change returns its error code."""

    def __init__(self, servers, token=None):
        sasl = {
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": "PLAIN",
            "sasl.username": "any",
            "sasl.password": token,
        }
        self.kafka = AdminClient({"bootstrap.servers": servers} | (sasl if token else {}))

    def close(self):
        self.kafka.__exit__(None, None, None)

    def create(self, name, config=None, partitions=-1, replicas=-1, **options):
        topic = NewTopic(name, partitions, replicas, config=config or {})
        return code_of(self.kafka.create_topics([topic], **options))

    def delete(self, name):
        return code_of(self.kafka.delete_topics([name]))

    def grow(self, name, count, **options):
        return code_of(self.kafka.create_partitions([NewPartitions(name, count)], **options))

    def trim(self, name, offset):
        """Return an error code, or the new start. librdkafka does not wait for a leader."""

        def attempt():
            futures = self.kafka.delete_records([TopicPartition(name, 0, offset)])
            error = error_of(futures)
            if error is None or error.code() not in NO_LEADER_YET:
                return futures
            self.kafka.list_topics(timeout=60)
            return None

        futures = wait_for("a leader", attempt, 60)
        return code_of(futures) or ("starts at", futures.popitem()[1].result().low_watermark)

    def edit(self, name, config, operation="SET", **options):
        entries = [
            ConfigEntry(key, value, incremental_operation=AlterConfigOpType[operation])
            for key, value in config.items()
        ]
        resource = ConfigResource("topic", name, incremental_configs=entries)
        return code_of(self.kafka.incremental_alter_configs([resource], **options))

    def replace(self, name, config, **options):
        with pytest.warns(DeprecationWarning, match="alter_configs"):
            futures = self.kafka.alter_configs([ConfigResource("topic", name, config)], **options)
        return code_of(futures)

    def describe(self, name, kind="topic"):
        return self.kafka.describe_configs([ConfigResource(kind, name)])

    def settings(self, name, kind="topic", defaults=False):
        (future,) = self.describe(name, kind).values()
        entries = future.result().values()
        return {each.name: each.value for each in entries if defaults or not each.is_default}

    def broker(self):
        return str(min(self.kafka.list_topics(timeout=60).brokers))


@pytest.fixture(scope="module")
def cluster():
    with Cluster(nodes=1, kafka="auto", segment_bytes=16 << 20) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def native(cluster):
    return cluster.client()


@pytest.fixture(scope="module")
def admin(cluster):
    with closing(Admin(cluster.kafka_servers)) as admin:
        yield admin


@pytest.fixture
def name():
    return uuid4().hex


def names_of(native):
    return {topic.name for topic in native.list_topics()}


def test_a_topic_is_created_grown_and_deleted(admin, native, name):
    assert admin.create(name, partitions=2, replicas=1) == Code.NONE
    assert admin.create(name, replicas=3) == Code.TOPIC_ALREADY_EXISTS
    assert native.describe_topic(name).config == TopicConfig()
    assert admin.grow(name, 3) == Code.NONE
    assert len(admin.kafka.list_topics(timeout=60).topics[name].partitions) == 3
    assert {admin.grow(name, count) for count in (2, 3, 10_001)} == {Code.INVALID_PARTITIONS}
    assert admin.delete(name) == Code.NONE
    assert name not in admin.kafka.list_topics(timeout=60).topics
    assert admin.delete(name) == admin.grow(name, 4) == code_of(admin.describe(name)) == UNKNOWN


@pytest.mark.parametrize("validate_only", [False, True])
def test_each_topic_of_a_request_has_its_own_error(admin, native, name, validate_only):
    expected = [
        (NewTopic("a/b"), Code.INVALID_TOPIC_EXCEPTION),
        (NewTopic("none", 0), Code.INVALID_PARTITIONS),
        (NewTopic("many", 10_001), Code.INVALID_PARTITIONS),
        (NewTopic("zero", 1, 0), Code.INVALID_REPLICATION_FACTOR),
        (NewTopic("three", 1, 3), Code.INVALID_REPLICATION_FACTOR),
        (NewTopic("assigned", 1, replica_assignment=[[1]]), Code.INVALID_REPLICA_ASSIGNMENT),
        (NewTopic("odd", config={"a.b": "1"}), Code.INVALID_CONFIG),
        (NewTopic(name), Code.NONE),
    ]
    before = names_of(native)
    topics = [topic for topic, _ in expected]
    futures = admin.kafka.create_topics(topics, validate_only=validate_only)
    assert [(each, code_of({0: futures[each.topic]})) for each in topics] == expected
    assert names_of(native) - before == (set() if validate_only else {name})


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("cleanup.policy", "scavenge"),
        ("retention.ms", "soon"),
        ("retention.ms", "-2"),
        ("retention.bytes", str(2**63)),
        ("segment.bytes", "100"),
        ("message.timestamp.type", "logappendtime"),
        ("compression.type", "brotli"),
        ("min.insync.replicas", "0"),
        ("unclean.leader.election.enable", "true"),
        ("max.message.bytes", str(2**31)),
        ("leader.replication.throttled.replicas", "*"),
        ("remote.log.delete.on.disable", "true"),
        ("errors.deadletterqueue.group.enable", "true"),
        ("message.format.version", "0.10.2"),
        ("segment.ms", "abc"),
        ("flush.ms", "-1"),
        ("quorumlog.retention.records", "5"),
        ("remote.storage.enable", "true"),
        ("table", "true"),
    ],
)
def test_a_setting_that_would_not_be_true_is_refused_by_its_name(admin, name, setting, value):
    error = error_of(admin.kafka.create_topics([NewTopic(name, config={setting: value})]))
    assert error.code() == Code.INVALID_CONFIG
    assert setting in error.str()


def test_settings_take_effect_and_read_back(admin, native, name):
    config = {
        "cleanup.policy": "compact,delete",
        "retention.ms": "5000000",
        "retention.bytes": "1000000",
        "segment.bytes": "52428800",
        "min.compaction.lag.ms": "0",
        "max.compaction.lag.ms": LONGEST,
        "delete.retention.ms": "7",
    }
    config |= {"message.timestamp.type": "CreateTime", "min.insync.replicas": "1", "flush.ms": "1"}
    config |= {"max.message.bytes": "1000000", "segment.ms": "600000"}
    assert admin.create(name, config) == Code.NONE
    assert admin.settings(name) == config
    assert native.describe_topic(name).config == TopicConfig(
        cleanup="compact",
        retention_ms=5_000_000,
        retention_bytes=1_000_000,
        segment_bytes=52_428_800,
        min_compaction_lag_ms=0,
        max_compaction_lag_ms=-1,
        tombstone_retention_ms=7,
    )
    assert admin.edit(name, dict.fromkeys(config), "DELETE") == Code.NONE
    assert admin.settings(name) == {}
    assert native.describe_topic(name).config == TopicConfig()


@pytest.mark.parametrize("policy", ["delete", "compact", "compact,delete"])
def test_all_settings_of_a_topic_without_limits_can_be_written_back(admin, name, policy):
    assert admin.create(name, {"cleanup.policy": policy, "retention.ms": LONGEST}) == Code.NONE
    read = admin.settings(name, defaults=True)
    assert (read["cleanup.policy"], read["retention.ms"]) == (policy, LONGEST)
    assert admin.replace(name, read) == Code.NONE
    assert admin.settings(name, defaults=True) == read


def test_retention_deletes_nothing_with_the_policy_compact(admin, native, name):
    def is_limited():
        return native.describe_topic(name).config.retention.is_limited

    assert admin.create(name, {"cleanup.policy": "compact", "retention.ms": "1"}) == Code.NONE
    assert admin.edit(name, {"retention.bytes": "100000"}) == Code.NONE
    assert not is_limited()
    assert admin.trim(name, 0) == Code.POLICY_VIOLATION
    assert admin.edit(name, {"cleanup.policy": "delete"}, "APPEND") == Code.NONE
    limits = {"retention.ms": "1", "retention.bytes": "100000"}
    assert admin.settings(name) == limits | {"cleanup.policy": "compact,delete"}
    assert native.describe_topic(name).retention_ms == 1
    assert admin.edit(name, {"cleanup.policy": "delete"}, "SUBTRACT") == Code.NONE
    assert not is_limited()
    assert admin.edit(name, {"cleanup.policy": "compact"}, "SUBTRACT") == Code.NONE
    assert admin.settings(name) == limits | {"cleanup.policy": ""}
    assert native.describe_topic(name).config == TopicConfig()
    assert admin.edit(name, {"retention.ms": "1"}, "APPEND") == Code.INVALID_CONFIG


def test_replacing_the_settings_keeps_those_that_kafka_lacks(admin, native, name):
    own = {"fsync": "interval", "key_index": True, "retention_records": 9, "cleanup": "scavenge"}
    native.create_topic(name, config=own | {"retention_ms": 5})
    assert admin.replace(name, {"segment.bytes": "100000"}) == Code.NONE
    shown = {"quorumlog.retention.records": "9", "quorumlog.fsync": "interval"}
    assert admin.settings(name) == shown | {"segment.bytes": "100000"}
    assert admin.edit(name, shown) == Code.NONE
    for refused in ({"cleanup.policy": "compact,delete"}, {"flush.messages": "1"}):
        assert admin.replace(name, refused) == Code.INVALID_CONFIG
    assert native.describe_topic(name).config == TopicConfig(segment_bytes=100_000, **own)


def test_the_policy_compact_is_refused_while_a_limit_of_records_would_delete(admin, native, name):
    native.create_topic(name, retention_records=9)
    assert admin.edit(name, {"cleanup.policy": "compact"}) == Code.INVALID_CONFIG


@pytest.mark.long
def test_describe_shows_what_a_native_change_has_left_of_the_settings(cluster, admin, native, name):
    assert admin.create(name, {"retention.ms": LONGEST, "segment.ms": "9"}) == Code.NONE
    native.alter_topic(name, retention_ms=5)
    assert admin.settings(name) == {"retention.ms": "5", "segment.ms": "9"}
    described = command_line.run(cluster.servers, "topic", "describe", name)
    assert "as Kafka clients see it: retention.ms=5 segment.ms=9\n" in described.stdout


def test_a_setting_of_a_broker_can_be_deleted_but_not_set(admin):
    def edit(value, operation):
        kind = AlterConfigOpType[operation]
        entry = ConfigEntry("leader.replication.throttled.rate", value, incremental_operation=kind)
        resource = ConfigResource("broker", admin.broker(), incremental_configs=[entry])
        return code_of(admin.kafka.incremental_alter_configs([resource]))

    assert (edit(None, "DELETE"), edit("5", "SET")) == (Code.NONE, Code.INVALID_REQUEST)


def test_validation_changes_nothing(admin, native, name):
    native.create_topic(name)
    assert admin.grow(name, 2, validate_only=True) == Code.NONE
    for change in (admin.edit, admin.replace):
        assert change(name, {"retention.ms": "1"}, validate_only=True) == Code.NONE
        assert change(name, {"retention.ms": "x"}, validate_only=True) == Code.INVALID_CONFIG
    topic = native.describe_topic(name)
    assert (len(topic.partitions), topic.config) == (1, TopicConfig())


def test_the_guard_refuses_more_partitions_for_a_compacted_topic(admin, cluster, native, name):
    native.create_topic(name, cleanup="compact")
    assert admin.grow(name, 2) == admin.grow(name, 2, validate_only=True) == Code.POLICY_VIOLATION
    message = error_of(admin.kafka.create_partitions([NewPartitions(name, 2)])).str()
    assert "in Python" not in message
    _, *advice = shlex.split(message.split("`")[1])
    assert command_line.run(cluster.servers, *advice).returncode == 0
    assert len(native.describe_topic(name).partitions) == 2


def test_a_topic_that_a_kafka_client_has_compacted_grows_unless_it_has_a_key_index(
    admin, native, name
):
    native.create_topic(name, cleanup="compact")
    assert admin.edit(name, {"cleanup.policy": "compact"}) == Code.NONE
    assert admin.grow(name, 2, validate_only=True) == admin.grow(name, 2) == Code.NONE
    with pytest.raises(UnsafeChange):
        native.alter_topic(name, 3)
    native.alter_topic(name, config={"key_index": True})
    assert admin.grow(name, 3) == admin.grow(name, 3, validate_only=True) == Code.POLICY_VIOLATION
    assert len(native.describe_topic(name).partitions) == 2


@pytest.mark.parametrize("reserved", ["quorumlog-locks", "quorumlog-group.g", "__consumer_offsets"])
async def test_asking_for_a_reserved_name_creates_no_topic(cluster, reserved):
    async with connected(cluster.nodes[0].kafka_address) as wire:
        assert (await wire.metadata([reserved], create=True)).topics[0].error_code == UNKNOWN


@pytest.mark.slow
def test_a_topic_that_cannot_be_created_yet_delays_no_other_one():
    """A node that is drained, empty and down cannot get the third replica."""
    with Cluster(nodes=3, kafka="auto") as cluster:
        native = cluster.client()
        native.drain_node(cluster.nodes[2].name)
        native.create_topic("old", 6, replicas=2)
        cluster.nodes[2].kill()
        with closing(Admin(cluster.nodes[0].kafka_address)) as admin:

            def lacks_live_nodes():
                error = error_of(admin.kafka.create_topics([NewTopic("new")], validate_only=True))
                return error is not None and "need more live nodes" in error.str()

            wait_for("the loss to be known", lacks_live_nodes, 90)
        producer = Producer({"bootstrap.servers": cluster.nodes[0].kafka_address})
        delivered = []

        def send(topic, partition):
            producer.produce(topic, b"", None, partition, lambda *done: delivered.append(done[0]))

        def has_delivered(count):
            producer.poll(0.05)
            return delivered == [None] * count

        send("new", 0)
        for count in range(1, 13):
            send("old", count % 6)
            # A request that waits for the third node takes 30 s.
            wait_for("a record of the old topic", partial(has_delivered, count), 25)
            producer.poll(0.5)
        native.drain_node(cluster.nodes[2].name, undo=True)
        wait_for("the record of the new topic", partial(has_delivered, 13), 90)


def test_a_table_is_unknown(admin, native, name):
    native.create_topic(name, config={"table": True})
    assert admin.delete(name) == admin.grow(name, 2) == admin.replace(name, {}) == UNKNOWN
    assert admin.edit(name, {"retention.ms": "1"}) == code_of(admin.describe(name)) == UNKNOWN
    assert name in names_of(native)


def test_records_are_deleted_also_in_a_topic_that_was_created_again(admin, native, name):
    for _ in range(2):
        native.create_topic(name)
        with native.producer(name) as producer:
            for _ in range(5):
                producer.send(b"x")
        assert admin.trim(name, 6) == Code.OFFSET_OUT_OF_RANGE
        for offset, start in ((2, 2), (1, 2), (-1, 5)):
            assert admin.trim(name, offset) == ("starts at", start)
        native.delete_topic(name)


def test_a_broker_has_the_settings_that_tools_read(admin):
    read = admin.settings(admin.broker(), "broker", defaults=True)
    assert (read["default.replication.factor"], read["num.partitions"]) == ("1", "1")
    assert (read["log.segment.bytes"], read["log.retention.ms"]) == (str(16 << 20), "-1")
    assert int(read["message.max.bytes"]) >= 1_000_000


async def test_a_topic_that_is_named_twice_gets_the_settings_of_both_entries(cluster, native, name):
    native.create_topic(name)
    pb, keys = schema("describe_configs", 4), ["cleanup.policy", "retention.ms"]
    resources = tuple(
        pb.DescribeConfigsResource(resource_type=2, resource_name=name, configuration_keys=(key,))
        for key in keys
    )
    async with connected(cluster.kafka_servers) as wire:
        [result] = (await wire.call(pb.DescribeConfigsRequest(resources=resources))).results
    assert sorted(each.name for each in result.configs) == keys


@pytest.mark.parametrize(
    ("endpoint_type", "code"),
    [(1, Code.NONE), (2, Code.MISMATCHED_ENDPOINT_TYPE), (3, Code.UNSUPPORTED_ENDPOINT_TYPE)],
)
async def test_only_brokers_are_described(cluster, endpoint_type, code):
    request = schema("describe_cluster", 1).DescribeClusterRequest(
        include_cluster_authorized_operations=False, endpoint_type=endpoint_type
    )
    async with connected(cluster.kafka_servers) as wire:
        response = await wire.call(request)
    assert (response.error_code, bool(response.brokers)) == (code, code == Code.NONE)


def test_kafka_python_manages_a_topic(cluster, native, name):
    def resource(config=None):
        return [kafka.admin.ConfigResource("TOPIC", name, config)]

    client = kafka.admin.KafkaAdminClient(
        bootstrap_servers=cluster.kafka_servers, request_timeout_ms=60_000
    )
    with closing(client):
        client.create_topics({name: {"configs": {"retention.ms": "9000000"}}})
        with pytest.raises(kafka.errors.TopicAlreadyExistsError):
            client.create_topics([name])
        client.create_partitions({name: 2})
        client.alter_configs(resource({"retention.bytes": "100000"}))
        client.alter_configs(resource({"segment.bytes": "200000"}), incremental=False)
        read = client.describe_configs(resource())["topic"][name]
        assert {key: each["value"] for key, each in read.items()} == {
            "retention.ms": "9000000",
            "retention.bytes": "100000",
            "segment.bytes": "200000",
        }
        assert len(native.describe_topic(name).partitions) == 2
        client.delete_topics([name])
    assert name not in names_of(native)


@pytest.mark.long
def test_rules_and_the_audit_log_apply(tmp_path):
    audit = tmp_path / "audit.log"
    settings = token_settings(tmp_path)
    with Cluster(1, kafka="auto", audit_log=audit, **settings) as cluster, ExitStack() as admins:
        native = cluster.client()
        native.create_topic("theirs")
        tokens = [native.permissions.create_token(each) for each in ("ops", "shop", "reader")]
        native.permissions.add(
            *Rule.operator("ops"),
            Rule("shop", "all", "topic:mine"),
            Rule("reader", "read", "topic:theirs"),
        )
        native.permissions.enable()
        shop, reader = (
            admins.enter_context(closing(Admin(cluster.kafka_servers, token)))
            for token in tokens[1:]
        )
        codes = {reader.trim("theirs", 0), reader.delete("theirs")}
        for name in ("theirs", "missing"):
            codes |= {shop.delete(name), code_of(shop.describe(name))}
            for only in (False, True):
                codes |= {
                    shop.create(name, validate_only=only),
                    shop.grow(name, 2, validate_only=only),
                    shop.edit(name, {"retention.ms": "1"}, validate_only=only),
                    shop.replace(name, {"retention.ms": "1"}, validate_only=only),
                }
        assert codes == {Code.TOPIC_AUTHORIZATION_FAILED}
        assert code_of(shop.describe(shop.broker(), "broker")) == Code.CLUSTER_AUTHORIZATION_FAILED
        assert reader.settings("theirs") == {}
        assert shop.create("mine") == shop.edit("mine", {"retention.ms": "1"}) == Code.NONE
        assert shop.trim("mine", 0) == ("starts at", 0)
        assert shop.delete("mine") == Code.NONE
        (left,) = native.list_topics()
        assert (left.name, len(left.partitions), left.config) == ("theirs", 1, TopicConfig())
        admins.close()
        cluster.nodes[0].stop()
    calls = [
        (each["call"].rpartition("/")[2], each["outcome"])
        for each in map(json.loads, audit.read_text().splitlines())
        if each.get("principal") == "shop"
    ]
    assert ("DeleteTopics", "PERMISSION_DENIED") in calls
    done = [call for call, outcome in calls if outcome == "OK"]
    assert list(dict.fromkeys(done)) == ["CreateTopic", "AlterTopic", "DeleteBefore", "DeleteTopic"]


@pytest.mark.slow
def test_every_node_changes_a_topic_that_another_one_has_just_changed():
    with Cluster(nodes=3, kafka="auto") as cluster, ExitStack() as admins:
        first, second, third = (
            admins.enter_context(closing(Admin(node.kafka_address))) for node in cluster.nodes
        )
        assert first.create("orders", {"min.insync.replicas": "2"}, replicas=3) == Code.NONE
        assert first.create("pair", {"min.insync.replicas": "1"}, replicas=2) == Code.INVALID_CONFIG
        assert second.edit("orders", {"cleanup.policy": "compact"}) == Code.NONE
        assert third.edit("orders", {"retention.ms": "1"}) == Code.NONE
        assert not cluster.client().describe_topic("orders").config.retention.is_limited
        assert second.delete("orders") == Code.NONE


@pytest.mark.slow
@pytest.mark.timeout(600)
@needs_java
def test_the_tools_of_kafka_manage_a_topic(cluster, native, name):
    def run(program, arguments):
        return output_of(tool(cluster, program, "--topic", name, *arguments.split()))

    topics, configs = "TopicCommand", "ConfigCommand"
    run(topics, "--create --partitions 2 --config retention.bytes=100000")
    run(topics, "--alter --partitions 3")
    run(configs, "--alter --add-config cleanup.policy=[compact,delete],retention.ms=5")
    assert "retention.ms=5 " in run(configs, "--describe")
    described = run(topics, "--describe")
    assert "PartitionCount: 3" in described
    assert "cleanup.policy=compact,delete" in described
    run(topics, "--delete")
    assert name not in names_of(native)
