"""Kafka's clients and native ones share topics."""

import shutil
import subprocess
import time
import zlib

import aiokafka
import confluent_kafka
import kafka
import pytest
import sqlalchemy

from quorumlog import Client, Reject, Rule, partition_of_key
from quorumlog.outbox import Outbox, Relay
from quorumlog.testing import Cluster
from support.certificates import Issuer, settings_of

pytestmark = pytest.mark.cluster

JULY_MS = 1_372_672_800_000
VALUES = [b"flight %d " % n * 20 for n in range(200)]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, kafka="auto") as cluster:
        yield cluster


def stored(cluster, topic):
    with cluster.client() as client, client.consumer(topic, follow=False) as consumer:
        return list(consumer)


def read_with_librdkafka(settings, topic, count):
    consumer = confluent_kafka.Consumer(
        {"group.id": "none", "enable.auto.commit": False} | settings
    )
    try:
        consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
        return consumer.consume(count, 60)
    finally:
        consumer.close()


@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_native_consumers_read_what_librdkafka_writes_to_a_topic_that_it_creates(cluster, codec):
    settings = {"enable.idempotence": True, "compression.type": codec}
    producer = confluent_kafka.Producer({"bootstrap.servers": cluster.kafka_servers} | settings)
    for value in VALUES:
        producer.produce(codec, value, b"key", timestamp=JULY_MS, headers={"trace": b"1"})
    assert producer.flush(60) == 0
    assert [
        (it.value, it.key, it.event_time_ms, dict(it.headers)) for it in stored(cluster, codec)
    ] == [(value, b"key", JULY_MS, {"trace": b"1"}) for value in VALUES]


def test_librdkafka_reads_what_native_producers_write(cluster):
    with cluster.client() as client:
        client.create_topic("native")
        with client.producer("native") as producer:
            producer.send(b"old", key="k", headers={"a": "b"}, timestamp=JULY_MS)
            appended_ms = producer.send(None, key="k").timestamp_ms
    messages = read_with_librdkafka({"bootstrap.servers": cluster.kafka_servers}, "native", 2)
    assert [(it.key(), it.value(), it.headers(), it.timestamp()[1]) for it in messages] == [
        (b"k", b"old", [("a", b"b")], JULY_MS),
        (b"k", None, None, appended_ms),
    ]


@pytest.mark.parametrize("writer", ["native", "kafka"])
def test_librdkafka_replays_batches_of_one_record_with_their_times(cluster, writer):
    topic, servers = f"single-{writer}", {"bootstrap.servers": cluster.kafka_servers}
    with cluster.client() as client:
        client.create_topic(topic, fsync="interval")
        if writer == "native":
            kind = confluent_kafka.TIMESTAMP_LOG_APPEND_TIME
            with client.producer(topic) as producer:
                for value in VALUES:
                    producer.send(value)
        else:
            kind = confluent_kafka.TIMESTAMP_CREATE_TIME
            producer = confluent_kafka.Producer(servers | {"batch.num.messages": 1})
            for n, value in enumerate(VALUES):
                producer.produce(topic, value, timestamp=JULY_MS + n)
            assert producer.flush(60) == 0
    messages = read_with_librdkafka(servers | {"check.crcs": True}, topic, len(VALUES))
    assert [(it.offset(), it.value(), it.timestamp()) for it in messages] == [
        (it.offset, it.value, (kind, it.event_time_ms)) for it in stored(cluster, topic)
    ]
    assert len(messages) == len(VALUES)


async def test_aiokafka_writes_reads_and_searches(cluster):
    servers, partition = cluster.kafka_servers, aiokafka.TopicPartition("aio", 0)
    options = {"enable_idempotence": True, "compression_type": "snappy"}
    async with aiokafka.AIOKafkaProducer(bootstrap_servers=servers, **options) as producer:
        for n, value in enumerate(VALUES):
            await producer.send("aio", value, timestamp_ms=JULY_MS + n)
    async with aiokafka.AIOKafkaConsumer(bootstrap_servers=servers) as consumer:
        consumer.assign([partition])
        found = await consumer.offsets_for_times({partition: JULY_MS + 150})
        consumer.seek(partition, found[partition].offset)
        assert [(await consumer.getone()).value for _ in range(50)] == VALUES[150:]


def test_kafka_python_writes_and_reads_with_the_fixture(quorumlog_kafka):
    producer = kafka.KafkaProducer(bootstrap_servers=quorumlog_kafka)
    sent = [producer.send("t", value) for value in VALUES]
    assert [each.get(60).offset for each in sent] == [*range(len(VALUES))]
    producer.close()
    consumer = kafka.KafkaConsumer(
        "t", bootstrap_servers=quorumlog_kafka, auto_offset_reset="earliest"
    )
    assert [next(consumer).value for _ in VALUES] == VALUES
    consumer.close()


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("kcat"), reason="needs kcat")
def test_kcat_writes_and_reads_to_the_end(cluster):
    kcat, lines = ["kcat", "-b", cluster.kafka_servers, "-t", "kcat"], b"\n".join([*VALUES, b""])
    subprocess.run([*kcat, "-P", "-z", "lz4"], input=lines, check=True, timeout=60)
    assert subprocess.check_output([*kcat, "-C", "-e", "-q"], timeout=60) == lines


@pytest.mark.long
def test_librdkafka_connects_with_a_certificate_or_with_a_token(tmp_path):
    issuer = Issuer(tmp_path)
    with (
        Cluster(1, kafka="auto", **settings_of(issuer.node)) as cluster,
        Client(*cluster.servers, tls=issuer.node) as operator,
    ):
        operator.create_topic("t")
        operator.permissions.add(Rule("client", "write", "topic:t"), *Rule.operator("ops"))
        operator.permissions.add(Rule("app", "read", "topic:t"), Rule("app", "read", "group:*"))
        operator.permissions.create_token("ops")
        token = operator.permissions.create_token("app")
        operator.permissions.enable()
        tls = {"bootstrap.servers": cluster.kafka_servers, "ssl.ca.location": issuer.client.ca}
        files = {
            "ssl.certificate.location": issuer.client.cert,
            "ssl.key.location": issuer.client.key,
        }
        producer = confluent_kafka.Producer(tls | files | {"security.protocol": "ssl"})
        producer.produce("t", b"x")
        assert producer.flush(60) == 0
        for sasl in (
            {"sasl.mechanism": "PLAIN", "sasl.username": "app", "sasl.password": token},
            {"sasl.mechanism": "OAUTHBEARER", "oauth_cb": lambda _: (token, time.time() + 600)},
        ):
            settings = tls | sasl | {"security.protocol": "sasl_ssl"}
            assert [it.value() for it in read_with_librdkafka(settings, "t", 1)] == [b"x"]


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_records_are_stored_once_at_their_offsets_while_leaders_are_killed():
    with Cluster(4, kafka="auto") as cluster:
        with cluster.client() as client:
            client.create_topic("t", replicas=3)
        settings = {"bootstrap.servers": cluster.kafka_servers}
        producer = confluent_kafka.Producer(
            settings | {"enable.idempotence": True, "batch.num.messages": 10}
        )
        consumer = confluent_kafka.Consumer(
            settings | {"group.id": "none", "enable.auto.commit": False}
        )
        consumer.assign([confluent_kafka.TopicPartition("t", 0, 0)])
        reports, read, values = [], [], [b"%d" % n for n in range(9000)]
        for first in range(0, len(values), 3000):
            leader = cluster.leader_of("t")
            for value in values[first : first + 3000]:
                producer.produce("t", value, on_delivery=lambda *report: reports.append(report))
            while len(reports) == first:
                producer.poll(1)
            leader.kill()
            assert producer.flush(100) == 0
            while len(read) < len(reports):
                read += [it.value() for it in consumer.consume(3000, 1) if not it.error()]
            leader.restart()
            leader.wait_ready()
        consumer.close()
        assert [error for error, _ in reports if error] == []
        # librdkafka knows no offset for a batch whose response was lost before a later one came.
        acknowledged = {it.offset(): it.value() for _, it in reports if it.offset() is not None}
        assert acknowledged.items() <= dict(enumerate(values)).items()
        assert read == [it.value for it in stored(cluster, "t")] == values


def sent_by_librdkafka(cluster, topic, records, settings=None, partition=-1):
    """Return the errors of the records."""
    errors = []
    producer = confluent_kafka.Producer(cluster_settings(cluster) | (settings or {}))
    for key, value in records:
        chosen = partition(key) if callable(partition) else partition
        producer.produce(topic, value, key, chosen, lambda error, _: errors.append(error))
    assert producer.flush(120) == 0
    return [error for error in errors if error]


def cluster_settings(cluster):
    return {"bootstrap.servers": cluster.kafka_servers}


def partitions_by_key(cluster, topic):
    found = {}
    for record in stored(cluster, topic):
        found.setdefault(record.key, set()).add(record.partition)
    return found


@pytest.mark.parametrize("count", [3, 100])
def test_tombstones_that_would_miss_the_keys_of_a_native_producer_are_refused(cluster, count):
    topic, keys = f"native-{count}", [b"key-%d" % number for number in range(count)]
    with cluster.client() as client:
        client.create_topic(topic, 3, cleanup="compact")
        client.producer(topic).send_many((key, b"v") for key in keys)
    tombstones = [(key, None) for key in keys]
    errors = sent_by_librdkafka(cluster, topic, tombstones)
    assert {error.code() for error in errors} == {confluent_kafka.KafkaError.INVALID_RECORD}
    assert not sent_by_librdkafka(
        cluster, topic, tombstones, partition=lambda key: partition_of_key(key, 3)
    )
    assert partitions_by_key(cluster, topic) == {key: {partition_of_key(key, 3)} for key in keys}


@pytest.mark.parametrize("partitioner", ["consistent_random", "murmur2_random"])
def test_a_native_producer_follows_the_keys_of_a_kafka_producer(cluster, partitioner):
    keys = [b"key-%d" % number for number in range(100)]
    with cluster.client() as client:
        client.create_topic(partitioner, 3, cleanup="compact")
        records, settings = [(key, b"v") for key in keys], {"partitioner": partitioner}
        assert not sent_by_librdkafka(cluster, partitioner, records, settings)
        client.producer(partitioner).send_many((key, None) for key in keys)
        assert not sent_by_librdkafka(cluster, partitioner, records, settings)
    assert [len(each) for each in partitions_by_key(cluster, partitioner).values()] == [1] * 100


def delete_in_table_transaction(client, topic, keys, _):
    transaction = client.table("deleting").transaction()
    for key in keys:
        transaction.append(topic, None, key=key)
    assert transaction.commit().is_delivered


def delete_in_group_transaction(client, topic, keys, _):
    def handle(record):
        with consumer.transaction() as transaction:
            for key in keys:
                transaction.append(topic, None, key=key)

    client.create_topic(f"{topic}-input", 1)
    client.producer(f"{topic}-input").send_many([b"v"])
    with client.consumer(f"{topic}-input", group=topic, follow=False) as consumer:
        consumer.work(handle)


def delete_once(client, topic, keys, _):
    client.append_once(topic, {key.decode(): (key, None) for key in keys}, window_s=60)


def delete_in_outbox(client, topic, keys, directory):
    engine, outbox = sqlalchemy.create_engine(f"sqlite:///{directory}/db"), Outbox()
    with engine.begin() as connection:
        outbox.create_tables(connection)
        for key in keys:
            outbox.add(connection, topic, None, key=key)
    assert Relay(outbox, engine, client).drain() == len(keys)
    engine.dispose()


@pytest.mark.parametrize(
    "delete",
    [delete_in_table_transaction, delete_in_group_transaction, delete_once, delete_in_outbox],
)
def test_transactions_follow_the_keys_of_a_kafka_producer(cluster, tmp_path, delete):
    """The second client finds native batches among too few keys to rule out chance."""
    topic, keys = delete.__name__, [b"sku%d" % number for number in range(6)]
    with cluster.client() as client:
        client.create_topic(topic, 4, cleanup="compact")
        assert not sent_by_librdkafka(cluster, topic, [(key, b"v") for key in keys])
        client.producer(topic).send_many((key, b"w") for key in keys)
    with cluster.client() as client:
        delete(client, topic, keys, tmp_path)
    assert len(stored(cluster, topic)) == 3 * len(keys)
    assert partitions_by_key(cluster, topic) == {key: {zlib.crc32(key) % 4} for key in keys}


@pytest.mark.parametrize("fits_both", [False, True])
def test_one_native_record_decides_the_partitioner(cluster, fits_both):
    topic, keys = f"one-{fits_both}", [b"sku%d" % number for number in range(40)]
    agreed = {key for key in keys if partition_of_key(key, 4) == zlib.crc32(key) % 4}
    first = next(key for key in keys if (key in agreed) == fits_both)
    with cluster.client() as client:
        client.create_topic(topic, 4, cleanup="compact")
        client.producer(topic).send_many([(first, b"v")])
    for key in keys[:12]:
        if key != first:
            errors = sent_by_librdkafka(cluster, topic, [(key, b"v")])
            assert bool(errors) == (key not in agreed)
    for key, partitions in partitions_by_key(cluster, topic).items():
        assert partitions == {partition_of_key(key, 4)}


@pytest.mark.parametrize("writer", ["native", "kafka", "translated"])
def test_a_lone_writer_keeps_its_partitioner_if_another_fits_its_first_keys(cluster, writer):
    """CRC-32 and CRC-32C are linear, so they can agree on many similar keys."""
    topic, alike = f"lone-{writer}", [b"user-%d.euz" % number for number in range(10, 40)]
    assert all(partition_of_key(key, 2) == zlib.crc32(key) % 2 for key in alike)
    with cluster.client() as client:
        client.create_topic(
            topic, 2, cleanup="compact", config={"key_index": writer == "translated"}
        )
        for keys in alike, [b"key-%d" % number for number in range(50)]:
            records = [(key, b"v") for key in keys]
            if writer == "native":
                client.producer(topic).send_many(records)
            else:
                assert not sent_by_librdkafka(cluster, topic, records)
    for each in stored(cluster, topic):
        native, foreign = partition_of_key(each.key, 2), zlib.crc32(each.key) % 2
        assert each.partition == (native if writer == "native" else foreign)


def test_a_changelog_is_accepted_whose_input_has_changed_its_partitioner(cluster):
    """Kafka Streams and MirrorMaker write a record to the partition number of its input."""
    records = [(b"key-%d" % number, b"v") for number in range(100)]
    with cluster.client() as client:
        client.create_topic("changelog", 3, cleanup="compact")
    for choose in lambda key: partition_of_key(key, 3), lambda key: zlib.crc32(key) % 3:
        assert not sent_by_librdkafka(cluster, "changelog", records, partition=choose)


def test_explicit_and_added_partitions_of_a_compacted_topic_are_accepted(cluster):
    records = [(b"key-%d" % number, b"v") for number in range(50)]
    with cluster.client() as client:
        for topic in "explicit", "grown":
            client.create_topic(topic, 3, cleanup="compact")
        client.producer("grown").send_many(records)
        client.alter_topic("grown", 5, force=True)
    assert not sent_by_librdkafka(cluster, "grown", records)
    for partition in range(3):
        assert not sent_by_librdkafka(cluster, "explicit", records, partition=partition)


def test_native_readers_and_dead_letters_get_all_values_of_a_repeated_header(cluster):
    def reject(record):
        raise Reject("no")

    with cluster.client() as client:
        client.create_topic("repeated")
        producer = confluent_kafka.Producer(cluster_settings(cluster))
        headers = [("via", b"a"), ("via#2", b"own"), ("via", b"b"), ("via", b"c")]
        producer.produce("repeated", b"v", headers=headers)
        assert producer.flush(120) == 0
        expected = {"via": b"c", "via#2": b"own", "via#1": b"a", "via#2#": b"b"}
        with client.consumer("repeated", follow=False) as consumer:
            consumer.work(reject, dead_letter_topic="repeated-dead")
    assert [each.headers for each in stored(cluster, "repeated")] == [expected]
    (letter,) = stored(cluster, "repeated-dead")
    assert expected.items() <= letter.headers.items()
