"""The metrics of clients, in a registry of prometheus_client."""

import asyncio
import sys
import threading

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from quorumlog import (
    AsyncClient,
    Client,
    ClientMetrics,
    InvalidArgument,
    QuorumlogError,
    Reject,
    RetryLater,
)
from quorumlog.client.metrics import recorder_of
from quorumlog.testing import MemoryNode
from support.scrapes import Scrape
from support.waiting import until

PRODUCE = "quorumlog.v1.Log/ProduceStream"


def scraped(metrics):
    registry = CollectorRegistry()
    registry.register(metrics)
    return Scrape(generate_latest(registry).decode())


@pytest.fixture(scope="module")
def address():
    with MemoryNode(max_record_bytes=1024) as node:
        yield node.address


async def test_producers_and_consumers_count_records_requests_and_errors(address):
    metrics = ClientMetrics()
    async with AsyncClient(address, metrics=metrics) as client:
        await client.create_topic("t")
        producer = client.producer("t")
        for _ in range(3):
            await producer.send(b"value")
        refused = await producer.submit(bytes(2000))
        assert scraped(metrics)("client_buffered_bytes", topic="t") >= 2000
        with pytest.raises(QuorumlogError):
            await refused
        with pytest.raises(QuorumlogError):
            await client.describe_topic("missing")
        async with client.consumer("t") as consumer:
            await anext(consumer)
            assert scraped(metrics)("client_consumer_lag_records", topic="t") == 2
        await client.fetch("t", 0, 1)
        producer.abort()
    found = scraped(metrics)
    assert found("client_produced_records_total", topic="t") == 3
    assert found("client_produced_bytes_total") >= 15 <= found("client_consumed_bytes_total")
    assert found.by("reason", "client_failed_records_total") == {"RECORD_TOO_LARGE": 1}
    assert found("client_request_errors_total", method=PRODUCE, reason="RECORD_TOO_LARGE") == 1
    assert found("client_request_errors_total", reason="UNKNOWN_TOPIC") == 1
    errors = found("client_request_errors_total", method=PRODUCE)
    assert found("client_request_duration_seconds_count", method=PRODUCE) == 3 + errors
    assert found("client_consumed_records_total", topic="t") == 3 + 2  # a page, and the fetch
    assert (found("client_buffered_bytes"), found("client_consumer_lag_records")) == (0, None)


@pytest.mark.long
async def test_workers_count_jobs_and_lost_memberships(address):
    metrics, stop = ClientMetrics(), asyncio.Event()

    async def handle(job):
        if job.value == b"bad":
            raise Reject("bad")

    async with AsyncClient(address, metrics=metrics) as client:
        await client.create_topic("jobs")
        async with client.producer("jobs") as producer:
            await producer.send_many([b"good", b"bad", b"good"])
        async with client.queue("jobs", "q") as queue:
            working = asyncio.create_task(queue.work(handle, stop=stop))
            await until(lambda: scraped(metrics)("client_jobs_total") == 3)
            stop.set()
            await working
        async with client.consumer("jobs", group="g") as consumer:
            consumer._member.leave("a test")
    found = scraped(metrics)
    assert found.by("outcome", "client_jobs_total") == {"accept": 2, "reject": 1}
    assert found("client_job_duration_seconds_count", group="q") == 3
    assert found.by("group", "client_lost_memberships_total") == {"g": 1}


def test_clients_share_one_object_and_its_limit_of_names(address):
    metrics = ClientMetrics(max_names=1)
    for topic in "abc":
        with Client(address, metrics=metrics) as client:
            client.create_topic(topic)
            with client.producer(topic) as producer:
                producer.send(b"value")
    assert scraped(metrics).by("topic", "client_produced_records_total") == {"a": 1, "(other)": 2}


def test_threads_lose_no_counts_while_another_one_scrapes():
    metrics, interval_s = ClientMetrics(), sys.getswitchinterval()
    recorder = recorder_of(metrics)

    def count():
        for number in range(5000):
            recorder.produced(f"t{number // 100}", 1, 1)
            recorder.request_ended("/method", 0.001)

    threads = [threading.Thread(target=count) for _ in range(4)]
    sys.setswitchinterval(1e-6)
    try:
        for thread in threads:
            thread.start()
        while any(thread.is_alive() for thread in threads):
            list(metrics.collect())
    finally:
        sys.setswitchinterval(interval_s)
    found = scraped(metrics)
    assert found("client_produced_records_total") == 20_000
    assert found("client_request_duration_seconds_count") == 20_000


def test_wrong_arguments_and_a_second_object_in_a_registry_are_refused():
    with pytest.raises(InvalidArgument, match="max_names must be"):
        ClientMetrics(-1)
    registry = CollectorRegistry()
    with pytest.raises(InvalidArgument, match="metrics must be a ClientMetrics"):
        AsyncClient(metrics=registry)
    registry.register(ClientMetrics())
    with pytest.raises(ValueError, match="Duplicated"):
        registry.register(ClientMetrics())


@pytest.mark.parametrize("kind", ["group", "checkpoint"])
async def test_work_counts_calls_and_what_is_unfinished(address, kind):
    metrics, during = ClientMetrics(), []
    errors = [RetryLater(delay_s=0.01), KeyError(), KeyError()]

    async def handle(record):
        if errors:
            during.append(scraped(metrics))
            raise errors.pop(0)

    async with AsyncClient(address, metrics=metrics) as client:
        await client.create_topic(kind)
        await client.append_at(kind, 0, 0, [b""] * 5000)
        async with client.consumer(kind, follow=False, **{kind: "w"}) as consumer:
            await consumer.work(handle, max_attempts=2, retry_delay_s=0, dead_letter_topic="bad")
    assert during[-1]("client_consumer_lag_records", topic=kind) == 5000
    assert during[-1]("client_oldest_unfinished_age_seconds", group="w") > 0
    found = scraped(metrics)
    assert found("client_handler_duration_seconds_count", group="w") == 5002
    assert found.by("cause", "client_handler_retries_total") == {"failed": 1, "not_now": 1}
    assert found("client_handler_dead_letters_total", group="w") == 1
    assert found("client_oldest_unfinished_age_seconds") is None
