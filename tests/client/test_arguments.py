"""The arguments of clients, and errors for wrong types."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

import quorumlog
from quorumlog import JSON, AsyncClient, Client, RecordData
from quorumlog.client.consuming.consumer import AsyncConsumer
from quorumlog.errors import InvalidArgument
from quorumlog.types import Start
from support.hooked_cluster import HookedCluster, client_of, fill
from support.virtual_time import run, simulated

VALID: dict[Any, Any] = {
    str: "t",
    str | Sequence[str]: "t",
    bytes: b"k",
    int: 1,
    Start: "earliest",
    Sequence[str]: ["n1"],
    Mapping[int, int]: {0: 0},
}
"""A valid argument for each annotation of required parameters."""

METHODS = [
    method
    for name, method in inspect.getmembers(AsyncClient, inspect.isfunction)
    if not name.startswith("_") and len(inspect.signature(method).parameters) > 1
]


async def done(called: Any) -> None:
    if isinstance(called, AsyncConsumer):
        await called.open()  # checks `start`
    elif inspect.isawaitable(called):
        await called


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.__name__)
@simulated
async def test_an_argument_of_a_wrong_type_is_a_typed_error(method: Callable[..., Any]) -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t", 2)
    parameters = dict(list(inspect.signature(method).parameters.items())[1:])
    right = {
        name: VALID.get(each.annotation, [b"value"])
        for name, each in parameters.items()
        if each.default is each.empty
    }
    async with client_of(cluster) as client:
        for name in parameters:
            with pytest.raises(InvalidArgument):
                await done(method(client, **{**right, name: object()}))


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.create_topic("u", partitions=0),
        lambda client: client.alter_topic("t", partitions=0),
        lambda client: client.create_topic("\udcff"),
        lambda client: client.append_keyed("t", [b"value"], expected_end=-1),
        lambda client: client.truncate_key("t", b"k", -1),
        lambda client: anext(client.read_key("t", b"k", 1 << 63)),
        lambda client: client.fetch("t", 0, 0, max_wait_s=-1),
        lambda client: client.fetch("t", 0, 0, max_wait_s=float("nan")),
        lambda client: client.consumer(["t", 1]).open(),
        lambda client: client.consumer("t", partitions=0).open(),
        lambda client: client.consumer("t", partitions="0").open(),
        lambda client: client.consumer("t", start={"0": 5}).open(),
        lambda client: client.consumer("t").seek("0", 0),
        lambda client: client.consumer("t").next_batch("soon"),
        lambda client: client.consumer("t", checkpoint="c").commit([0]),
        lambda client: client.producer("t").send(b"value", partition="0"),
        lambda client: client.producer("t").send("value"),
        lambda client: client.producer("t").send(b"value", key=7),
        lambda client: client.producer("t").send_many([b"value", "value"]),
        lambda client: client.producer("t").send_many([(7, b"value")]),
        lambda client: client.producer("t").send_many(5),
        lambda client: client.producer("t").submit_many(5),
        lambda client: client.producer("t", codec=JSON).submit_many(5),
    ],
)
@simulated
async def test_invalid_arguments_are_refused_before_anything_is_sent(
    call: Callable[[AsyncClient], Any],
) -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client:
        with pytest.raises(InvalidArgument):
            await call(client)
    assert partition.values() == []


@simulated
async def test_fetch_accepts_an_infinite_wait() -> None:
    cluster = HookedCluster(nodes=1)
    fill(cluster.add_topic("t")[0], [b"value"])
    async with client_of(cluster) as client:
        assert await client.fetch("t", 0, 0, max_wait_s=float("inf"))


@pytest.mark.parametrize("kind", [AsyncClient, Client])
def test_a_list_of_servers_as_one_argument_is_refused(kind: type[Any]) -> None:
    with pytest.raises(InvalidArgument, match="each of servers must be a str, not list"):
        kind(["node1:7400"])


def test_clients_and_embedded_logs_take_the_same_records_and_times(tmp_path: Path) -> None:
    records = [
        b"value",
        bytearray(b"value"),
        memoryview(b"value"),
        (b"key", b"value"),
        (bytearray(b"key"), None),
        RecordData(b"value", b"key", {"name": b"content"}),
    ]
    time = datetime(2020, 1, 1, tzinfo=UTC)

    async def sent() -> list[tuple[Any, ...]]:
        cluster = HookedCluster(nodes=1)
        cluster.add_topic("t")
        async with client_of(cluster) as client:
            await client.producer("t").send_many(records)
            await client.producer("t").send(bytearray(b"value"), key=bytearray(b"key"))
            assert await client.offset("t", 0, time) >= 0
            async with client.consumer("t", follow=False) as consumer:
                return [(each.key, each.value, dict(each.headers)) async for each in consumer]

    with quorumlog.open(tmp_path / "log") as log:
        log.append_batch(records)
        log.append(bytearray(b"value"), key=bytearray(b"key"))
        assert log.offset_for_time(time) == 0
        with pytest.raises(InvalidArgument, match="must have a time zone"):
            log.offset_for_time(datetime(2020, 1, 1))  # noqa: DTZ001
        stored = [(each.key, each.value, dict(each.headers)) for each in log.read()]
    assert run(sent()) == stored
