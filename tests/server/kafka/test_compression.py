"""What real clients compress stays compressed, and every kind of reader gets the records."""

import asyncio
import json
import os
import shlex
import subprocess
import sys
import urllib.request
from random import Random

import aiokafka
import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic

import quorumlog
from quorumlog._shared.net.channels import open_channel
from quorumlog.log.format.batch import SPARSE
from quorumlog.log.format.compression import name_of
from quorumlog.protocol._pb import plain_pb2
from quorumlog.testing import Cluster
from support.command_line import environment_for
from support.forked_command import run_forked
from support.kafka_batches import methods_in
from support.kafka_java import needs_java, output_of, tool
from support.kafka_wire import connected
from support.s3_server import running_s3
from support.waiting import wait_for
from upgrade.release import RELEASES, environment_of

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

METHODS = {"gzip": 1, "snappy": 2, "lz4": 3, "zstd": 4}
JULY_MS = 1_372_672_800_000
COUNT = 2000


def value_of(number):
    delay = Random(number).random()
    return json.dumps({"flight": number, "delay": delay, "remark": "on time " * 20}).encode()


VALUES = [value_of(number) for number in range(COUNT)]

OLD_READER = """
import sys, quorumlog
with quorumlog.Client(sys.argv[1]) as client:
    for topic in sys.argv[2:]:
        with client.consumer(topic, follow=False) as consumer:
            for record in consumer:
                print(record.value.decode())
"""


@pytest.fixture(scope="module")
def s3():
    with running_s3() as server, pytest.MonkeyPatch.context() as patch:
        for name, value in server.environment().items():
            patch.setenv(name, value)
        yield server


@pytest.fixture(scope="module")
def cluster(s3):
    settings = {"object_storage": s3.new_url(), "retention_interval_ms": 100}
    with Cluster(1, kafka="auto", http="auto", **settings) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.client() as client:
        yield client


@pytest.fixture(scope="module")
def sent_bytes(cluster):
    """Fills a topic for each method, with its name, and returns the bytes that were sent to it."""
    return {name: produce(cluster, name, name) for name in METHODS}


def produce(cluster, topic, method, keys=COUNT):
    """Send ``VALUES`` with librdkafka, and return the bytes that it has sent."""
    statistics = []
    settings = {
        "bootstrap.servers": cluster.kafka_servers,
        "enable.idempotence": True,
        "compression.type": method,
        "batch.size": 64 * 1024,
        "linger.ms": 60_000,
        "statistics.interval.ms": 50,
        "stats_cb": lambda text: statistics.append(json.loads(text)),
    }
    producer = confluent_kafka.Producer(settings)
    for number, value in enumerate(VALUES):
        key = b"%d" % (number % keys if number % 2 else number)
        producer.produce(topic, value, key, timestamp=JULY_MS + number)
    assert producer.flush(120) == 0
    statistics.clear()
    while len(statistics) < 2:
        producer.poll(1)
    return statistics[-1]["tx_bytes"]


def consume(cluster, topic, count=COUNT):
    """The offsets and values that librdkafka reads."""
    settings = {"bootstrap.servers": cluster.kafka_servers, "group.id": "none", "check.crcs": True}
    consumer = confluent_kafka.Consumer(settings | {"enable.auto.commit": False})
    try:
        consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
        return {each.offset(): each.value() for each in consumer.consume(count, 120)}
    finally:
        consumer.close()


async def consume_with_aiokafka(cluster, topic, count=COUNT):
    async with aiokafka.AIOKafkaConsumer(bootstrap_servers=cluster.kafka_servers) as consumer:
        partition = aiokafka.TopicPartition(topic, 0)
        consumer.assign([partition])
        consumer.seek(partition, 0)
        return {each.offset: each.value for each in [await consumer.getone() for _ in range(count)]}


async def fetched(cluster, topic):
    async with connected(cluster.kafka_servers) as wire:
        return bytes((await wire.fetch(topic, 0))[0].records)


def batches_of(client, topic):
    with client.consumer(topic, follow=False) as consumer:
        return [each.batch for each in consumer.batches()]


def native_values(client, topic, **options):
    with client.consumer(topic, follow=False, **options) as consumer:
        return [record.value for record in consumer]


def command(cluster, line):
    done = run_forked(shlex.split(line), environment_for(cluster.servers), timeout_s=120)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("method", METHODS)
async def test_disk_and_consumers_have_no_more_bytes_than_were_sent(
    cluster, client, sent_bytes, method
):
    assert sent_bytes[method] < sum(map(len, VALUES)) / 3
    batches, data = batches_of(client, method), await fetched(cluster, method)
    assert {name_of(each.header.codec) for each in batches} == {f"kafka-{method}"}
    assert len(data) < sum(each.size_bytes for each in batches) < 1.05 * sent_bytes[method]
    assert set(methods_in(data)) == {METHODS[method]}
    assert consume(cluster, method) == dict(enumerate(VALUES))
    assert await consume_with_aiokafka(cluster, method) == dict(enumerate(VALUES))
    assert native_values(client, method) == VALUES


@pytest.mark.parametrize("method", METHODS)
async def test_aiokafka_keeps_its_compression(cluster, method):
    topic, options = f"aio-{method}", {"compression_type": method, "linger_ms": 100}
    async with aiokafka.AIOKafkaProducer(bootstrap_servers=cluster.kafka_servers, **options) as it:
        for value in VALUES[:200]:
            await it.send(topic, value)
    assert set(methods_in(await fetched(cluster, topic))) == {METHODS[method]}
    assert consume(cluster, topic, 200) == dict(enumerate(VALUES[:200]))


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_the_clients_of_earlier_releases_read_the_records(cluster, sent_bytes, release):
    program = [sys.executable, "-c", OLD_READER, cluster.servers[0], *METHODS]
    output = subprocess.check_output(program, env=os.environ | environment_of(RELEASES[release]))
    assert output.splitlines() == VALUES * len(METHODS)


async def test_filters_queues_arrow_http_and_plain_grpc_read_the_records(
    cluster, client, sent_bytes
):
    assert native_values(client, "lz4", key=b"1234") == [VALUES[1234]]
    times = {"since": JULY_MS + 700, "before": JULY_MS + 1500}
    assert native_values(client, "snappy", **times) == VALUES[700:1500]
    with client.consumer("zstd", follow=False) as consumer:
        assert consumer.to_arrow().read_all()["value"].to_pylist() == VALUES
    with client.queue("gzip", group="workers", start="earliest") as queue:
        assert [queue.get().value for _ in range(3)] == VALUES[:3]
    url = f"http://{cluster.nodes[0].http_address}/v1/topics/lz4/records?from=earliest&limit=2"
    with await asyncio.to_thread(urllib.request.urlopen, url, timeout=60) as response:
        assert [it["value"].encode() for it in json.load(response)["records"]] == VALUES[:2]
    async with open_channel(cluster.servers[0]) as channel:
        read = channel.unary_stream(
            "/quorumlog.v1.Records/Read",
            plain_pb2.ReadRequest.SerializeToString,
            plain_pb2.ReadResponse.FromString,
        )
        responses = read(plain_pb2.ReadRequest(topic="lz4"), timeout=60)
        assert [each.value async for response in responses for each in response.records] == VALUES


@pytest.mark.parametrize("method", METHODS)
async def test_compaction_keeps_the_method(cluster, client, method):
    topic, lags = f"compacted-{method}", {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 0}
    client.create_topic(topic, config=lags)
    size_bytes = produce(cluster, topic, method, keys=2)
    client.alter_topic(topic, cleanup="compact", force=True)
    expected = {at: value for at, value in enumerate(VALUES) if at % 2 == 0 or at == COUNT - 1}
    wait_for("compaction", lambda: native_values(client, topic) == [*expected.values()], 120)
    batches, data = batches_of(client, topic), await fetched(cluster, topic)
    assert {(name_of(it.header.codec), it.header.flags) for it in batches} == {(method, SPARSE)}
    assert sum(each.size_bytes for each in batches) < 0.7 * size_bytes
    assert set(methods_in(data)) == {METHODS[method]}
    assert consume(cluster, topic, len(expected)) == expected
    assert await consume_with_aiokafka(cluster, topic, len(expected)) == expected


async def test_the_bucket_a_backup_and_its_restores_keep_the_bytes(
    cluster, client, s3, sent_bytes, tmp_path
):
    others = set(cluster.nodes[0].data_dir.glob("groups/*/*.log"))
    produce(cluster, "tiered", "lz4")
    before = await fetched(cluster, "tiered")
    (segment,) = set(cluster.nodes[0].data_dir.glob("groups/*/*.log")) - others
    client.alter_topic("tiered", config={"local_retention_ms": 1})
    wait_for("the upload", lambda: not segment.exists(), 120)
    assert consume(cluster, "tiered") == dict(enumerate(VALUES))
    assert before.startswith(await fetched(cluster, "tiered"))

    backups = s3.new_url()
    command(cluster, f"cluster backup {backups}")
    for topic in ("tiered", *METHODS):
        command(cluster, f"topic restore {topic} {backups} --as copy-of-{topic}")
        bodies = [
            [bytes(it.body) for it in batches_of(client, name)]
            for name in (topic, f"copy-of-{topic}")
        ]
        assert bodies[0] == bodies[1]
        assert consume(cluster, f"copy-of-{topic}") == dict(enumerate(VALUES))


def test_the_tools_and_an_embedded_log_read_the_files(tmp_path):
    with Cluster(1, kafka="auto", directory=tmp_path / "cluster") as cluster:
        produce(cluster, "t", "lz4")
        cluster.nodes[0].stop()
        directory = cluster.nodes[0].data_dir / "groups" / "1"
        assert " clean " in command(cluster, f"log verify {directory}")
        assert "kafka-lz4" in command(cluster, f"log dump {directory}")
        with quorumlog.follow(directory) as follower:
            assert [record.value for record in follower.read()] == VALUES


@pytest.mark.parametrize("method", METHODS)
async def test_the_setting_of_a_kafka_admin_applies_to_native_producers(cluster, client, method):
    topic, admin = f"set-{method}", AdminClient({"bootstrap.servers": cluster.kafka_servers})
    admin.create_topics([NewTopic(topic, config={"compression.type": method})])[topic].result(60)
    assert client.describe_topic(topic).config.compression == method
    with client.producer(topic) as producer:
        producer.send_many(VALUES)
    produce(cluster, topic, "none")
    assert set(methods_in(await fetched(cluster, topic))) == {METHODS[method]}
    assert consume(cluster, topic, 2 * COUNT) == dict(enumerate(VALUES * 2))
    assert native_values(client, topic) == VALUES * 2
    assert "uncompressed" in command(cluster, f"topic alter {topic} --compression uncompressed")
    (described,) = admin.describe_configs([ConfigResource("topic", topic)]).values()
    assert described.result(60)["compression.type"].value == "uncompressed"


@needs_java
async def test_java_keeps_its_compression_and_reads_that_of_the_node(cluster, client, tmp_path):
    payloads = tmp_path / "payloads"
    payloads.write_bytes(b"\n".join(VALUES))
    for method in METHODS:
        topic = f"java-{method}"
        client.create_topic(topic)
        options = "--topic", topic, "--num-records", 500, "--throughput", -1
        options += "--payload-file", payloads, "--command-property", f"compression.type={method}"
        output_of(tool(cluster, "ProducerPerformance", *options))
        codecs = {name_of(each.header.codec) for each in batches_of(client, topic)}
        assert codecs == {f"kafka-{method}"}
        client.alter_topic(topic, config={"compression": method})
        with client.producer(topic) as producer:
            producer.send_many(VALUES[:500])
    expected = [value for method in METHODS for value in native_values(client, f"java-{method}")]
    options = "--include", "java-.*", "--from-beginning", "--max-messages", len(expected)
    output = output_of(tool(cluster, "consumer.ConsoleConsumer", *options))
    read = [line.encode() for line in output.splitlines() if line.startswith("{")]
    assert (sorted(read), len(read)) == (sorted(expected), 4000)
