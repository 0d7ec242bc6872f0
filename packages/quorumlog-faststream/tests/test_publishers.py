"""Publishers, routers, middlewares, applications and their documents."""

import asyncio
import math
import re
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy
import pytest
from faststream import BaseMiddleware, FastStream, TestApp
from faststream.exceptions import FeatureNotSupportedException, IncorrectState
from faststream.specification import AsyncAPI
from pydantic import BaseModel, Field, SecretStr

from quorumlog import InvalidArgument, RecordTooLarge, partition_of_key
from quorumlog._shared.net.tls.authority import Authority
from quorumlog.testing import MemoryNode
from quorumlog_faststream import (
    QuorumlogBroker,
    QuorumlogMessage,
    QuorumlogResponse,
    QuorumlogRouter,
    TestQuorumlogBroker,
)


class Order(BaseModel):
    id: int


@pytest.fixture
def broker():
    return QuorumlogBroker(logger=None)


async def records(broker, topic):
    async with broker.client.consumer(topic, follow=False) as consumer:
        return [record async for record in consumer]


async def test_results_pass_through_routers_with_their_keys_and_headers(broker) -> None:
    router = QuorumlogRouter("shop.")
    invoices = router.publisher("invoices", headers={"source": "billing"})

    @invoices
    @router.subscriber("orders", group="billing")
    async def bill(order: Order, message: QuorumlogMessage) -> QuorumlogResponse:
        return QuorumlogResponse({"order": order.id}, key=message.record.key)

    broker.include_router(router, prefix="eu.")
    for _ in range(2):
        async with TestQuorumlogBroker(broker):
            await broker.publish(Order(id=7), "eu.shop.orders", key="k", correlation_id="c")
            bill.mock.assert_called_once_with({"id": 7})
            await invoices.assert_called_once_with(
                {"order": 7}, headers={"source": "billing"}, correlation_id="c"
            )
            assert [each.key for each in await records(broker, "eu.shop.invoices")] == [b"k"]


async def test_messages_and_batches_have_their_event_times(broker) -> None:
    publisher = broker.publisher("t")
    async with TestQuorumlogBroker(broker):
        await broker.publish("a", "t", timestamp=datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC))
        await broker.publish_batch("b", QuorumlogResponse("c", timestamp=0), topic="t", timestamp=2)
        await publisher.publish("d", timestamp=-3)
        await publisher.publish_batch(QuorumlogResponse("e"), timestamp=4)
        with pytest.raises(InvalidArgument, match="time zone"):
            await broker.publish("f", "t", timestamp=datetime.fromisoformat("2013-07-01"))
        with pytest.raises(InvalidArgument, match="timestamp"):
            await publisher.publish_batch("g", QuorumlogResponse("h", timestamp="today"))
        plain = await broker.publish("i", "t")
        times = [each.event_time_ms for each in await records(broker, "t")]
        assert times == [1000, 2, 0, -3, 4, plain.timestamp_ms]


async def test_results_and_replies_have_the_event_time_of_their_response(broker) -> None:
    @broker.publisher("results")
    @broker.subscriber("jobs", queue="worker")
    async def work(message: QuorumlogMessage) -> QuorumlogResponse:
        return QuorumlogResponse("done", timestamp=message.record.event_time)

    async with TestQuorumlogBroker(broker):
        await broker.publish("job", "jobs", reply_to="replies", timestamp=7)
        for topic in ("results", "replies"):
            assert [each.event_time_ms for each in await records(broker, topic)] == [7]


async def test_batches_keep_the_keys_of_their_items(broker) -> None:
    @broker.publisher("parts", batch=True)
    @broker.subscriber("wholes", queue="splitter")
    async def split(text: str) -> list[str]:
        return text.split()

    async with TestQuorumlogBroker(broker, partitions=4):
        items = [QuorumlogResponse(n, key=b"%d" % n, headers={"n": n}) for n in range(8)]
        sent = await broker.publish_batch(*items, topic="t")
        assert [each.partition for each in sent] == [partition_of_key(i.key, 4) for i in items]
        assert all(each.headers["n"] == each.value for each in await records(broker, "t"))
        assert await broker.publish_batch(topic="t") == []
        assert len(await broker.publisher("t").publish_batch(None, 1)) == 2
        await broker.publish_batch("a b", "", topic="wholes")
        assert sorted(each.value for each in await records(broker, "parts")) == [b"a", b"b"]


async def test_replies_pass_through_middlewares() -> None:
    class Marking(BaseMiddleware):
        async def publish_scope(self, call_next, cmd):
            cmd.add_headers({"to": cmd.destination})
            return await call_next(cmd)

    broker = QuorumlogBroker(logger=None, middlewares=[Marking])

    @broker.subscriber("questions", queue="q")
    async def double(number: int) -> int:
        return 2 * number

    @broker.subscriber("answers")
    async def answered(number: int) -> None: ...

    async with TestQuorumlogBroker(broker):
        await broker.publish(21, "questions", reply_to="answers")
        await answered.assert_called_once_with(42, headers={"to": "answers"})


async def test_errors_reach_the_caller(broker) -> None:
    with pytest.raises(IncorrectState):
        await broker.publish(1, "t")

    @broker.subscriber("slow", queue="q")
    async def slow(body: int) -> None:
        await may_end.wait()

    may_end = asyncio.Event()
    async with TestQuorumlogBroker(broker, wait_s=0.05):
        with pytest.raises(RecordTooLarge):
            await broker.publish(bytes(2 << 20), "t")
        with pytest.raises(FeatureNotSupportedException):
            await broker.request(1, "t")
        with pytest.raises(TimeoutError, match="slow"):
            await broker.publish(1, "slow")
        may_end.set()


async def test_an_application_runs_with_its_hooks_and_logs(capsys) -> None:
    broker = QuorumlogBroker()
    app = FastStream(broker)

    @broker.subscriber("t", group="g")
    async def handle(body: str) -> None: ...

    @app.after_startup
    async def greet() -> None:
        await broker.publish("hello", "t")

    async with TestQuorumlogBroker(broker), TestApp(app):
        handle.mock.assert_called_once_with("hello")
    assert "t | g | 0-0 - Processed" in capsys.readouterr().out


@pytest.mark.parametrize("version", ["2.6.0", "3.0.0"])
def test_the_document_has_servers_channels_and_payloads(version) -> None:
    broker, router = QuorumlogBroker("node-1:7400"), QuorumlogRouter("shop.")

    @router.publisher("invoices")
    @router.subscriber("orders", group="billing")
    async def bill(order: Order) -> int:
        """Bills an order."""

    broker.include_router(router)
    document = AsyncAPI(broker, schema_version=version).to_specification().to_jsonable()
    assert "node-1:7400" in document["servers"]["development"].values()
    assert set(document["channels"]) == {"shop.orders:Bill", "shop.invoices:Publisher"}
    assert document["channels"]["shop.orders:Bill"]["description"] == "Bills an order."
    assert document["components"]["schemas"]["Order"]["required"] == ["id"]


def test_the_examples_of_the_readme_run(tmp_path) -> None:
    readme = (Path(__file__).parents[1] / "README.md").read_text("utf-8")
    program, test = re.findall(r"```python\n(.*?)```", readme, re.DOTALL)
    (tmp_path / "shop.py").write_text(program)
    (tmp_path / "test_shop.py").write_text(test)
    options = ["-o", "asyncio_default_fixture_loop_scope=function"]
    subprocess.run([sys.executable, "-m", "pytest", *options], cwd=tmp_path, check=True)


async def test_a_broker_uses_tls_except_with_the_node_of_a_test(tmp_path) -> None:
    tls = Authority(tmp_path).issue("node", ["127.0.0.1"], timedelta(days=1))
    async with MemoryNode(tls_ca=tls.ca, tls_cert=tls.cert, tls_key=tls.key) as node:
        broker = QuorumlogBroker(node.address, tls=tls, logger=None)
        async with TestQuorumlogBroker(broker):
            assert (await broker.client.cluster_status()).nodes[0].tls_mode == ""
        async with broker:
            assert (await broker.client.cluster_status()).nodes[0].tls_mode == "require"


async def test_a_broker_sends_its_token() -> None:
    async with MemoryNode() as node:
        async with QuorumlogBroker(node.address, token="", logger=None) as first:
            secret = await first.client.permissions.create_token("shop")
        async with QuorumlogBroker(node.address, token=secret, logger=None) as broker:
            assert (await broker.client.whoami()).principal == "shop"
            assert secret not in repr(broker.connection)


class Limit(BaseModel):
    highest: float | None = Field(default=None, alias="max")
    token: SecretStr | None = None
    password: SecretStr = Field(default=SecretStr("not published"), exclude=True)


async def test_a_message_that_would_lose_a_value_is_refused(broker) -> None:
    async with TestQuorumlogBroker(broker):
        with pytest.raises(InvalidArgument, match="max: inf would be published as null"):
            await broker.publish(Limit(max=math.inf), "limits")
        with pytest.raises(InvalidArgument, match="all: 0: token: the secret"):
            await broker.publish_batch(Limit(), {"all": [Limit(token="a")]}, topic="limits")
        await broker.publish(Limit(max=1.5), "limits")
        (record,) = await records(broker, "limits")
    assert record.value == b'{"max":1.5,"token":null}'


async def test_options_may_be_numbers_of_numpy(broker) -> None:
    attempts, is_repeated = [], asyncio.Event()
    options = {"max_workers": numpy.uint8(2), "max_attempts": numpy.int64(3)}

    @broker.subscriber(
        "jobs", queue="q", start=numpy.int64(0), retry_delay_s=numpy.float32(0), **options
    )
    async def handle(body: int, message: QuorumlogMessage) -> None:
        attempts.append(message.attempt)
        if message.attempt == 1:
            await message.nack(numpy.float32(0))
        else:
            is_repeated.set()

    async with TestQuorumlogBroker(broker, partitions=numpy.int64(2), wait_s=numpy.float32(60)):
        await broker.publish(1, "jobs", partition=numpy.int64(1))
        # `publish` waits only for the first attempt.
        await asyncio.wait_for(is_repeated.wait(), 60)
    assert attempts == [1, 2]
