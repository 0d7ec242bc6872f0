"""Arguments that are accepted but hardly meant get a warning, and refused values their remedy."""

from datetime import UTC, datetime

import pytest

import quorumlog
from quorumlog import JSON, InvalidArgument, RecordData
from quorumlog.eventstore import NewEvent

SECONDS = 1_700_000_000

CALLS = [
    lambda client: client.producer("t").send(b"x", timestamp=SECONDS),
    lambda client: client.producer("t").submit(b"x", timestamp=SECONDS),
    lambda client: client.producer("t").produce(b"x", timestamp=SECONDS),
    lambda client: client.producer("t", codec=JSON).send_many({"a": 1}),
    lambda client: client.producer("t", codec=JSON).submit_many("a"),
    lambda client: client.append_keyed("t", {b"key": b"value"}),
    lambda client: client.append_at("empty", 0, 0, {b"key": b"value"}),
]


def check_one_warning_here(recwarn):
    assert [(each.category, each.filename) for each in recwarn] == [(RuntimeWarning, __file__)]
    recwarn.clear()


def test_the_synchronous_client_warns_at_the_line_of_the_program(recwarn):
    others = [
        lambda client: RecordData(b"x", timestamp=SECONDS),
        lambda client: NewEvent(type="A", data={}, timestamp=SECONDS),
        lambda client: client.consumer("t", since=SECONDS),
        lambda client: client.table("a").transaction().append("t", b"x", timestamp=SECONDS),
    ]
    with quorumlog.connect("memory:") as client:
        client.create_topic("t", config={"key_index": True})
        client.create_topic("empty")
        for call in CALLS + others:
            call(client)
            check_one_warning_here(recwarn)


@pytest.mark.parametrize("call", CALLS)
async def test_the_asyncio_client_warns_at_the_line_of_the_program(call, recwarn):
    async with quorumlog.connect_async("memory:") as client:
        await client.create_topic("t", config={"key_index": True})
        await client.create_topic("empty")
        await call(client)
    check_one_warning_here(recwarn)


def test_an_embedded_log_warns(tmp_path, recwarn):
    with quorumlog.open(tmp_path / "log") as log:
        log.append(b"x", timestamp=SECONDS)
        check_one_warning_here(recwarn)
        log.append_batch({b"key": b"value"})
        check_one_warning_here(recwarn)


async def test_a_datetime_in_1970_is_no_mistake(recwarn):
    time = datetime.fromtimestamp(SECONDS / 1000, UTC)
    async with quorumlog.connect_async("memory:") as client:
        await client.create_topic("t")
        await client.producer("t").send_many([RecordData(b"x", timestamp=time)])
    assert not recwarn


@pytest.mark.parametrize(
    ("value", "codec", "remedy"),
    [
        ("text", None, "value.encode"),
        ({"a": 1}, None, "codec=quorumlog.JSON"),
        ({"at": datetime(2020, 1, 1, tzinfo=UTC)}, JSON, "isoformat"),
        ([float("nan")], JSON, "NaN.*None"),
    ],
)
def test_a_refused_value_gets_its_remedy(value, codec, remedy):
    with quorumlog.connect("memory:") as client:
        client.create_topic("t")
        producer = client.producer("t", codec=codec)
        with pytest.raises(InvalidArgument, match=remedy):
            producer.send(value)
        with pytest.raises(InvalidArgument, match=remedy):
            producer.send_many([value])
