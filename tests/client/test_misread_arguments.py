"""Arguments that can hardly be meant are refused, and refused values get their remedy."""

import pickle
from dataclasses import replace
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


MISREAD = "looks like seconds|must be a list of records"
EARLY = datetime.fromtimestamp(SECONDS / 1000, UTC)


def test_the_synchronous_client_refuses_them_and_stores_nothing():
    others = [
        lambda client: RecordData(b"x", timestamp=SECONDS),
        lambda client: RecordData(b"x", timestamp=500_000_000),
        lambda client: NewEvent(type="A", data={}, timestamp=SECONDS),
        lambda client: client.consumer("t", since=SECONDS),
        lambda client: client.table("a").transaction().append("t", b"x", timestamp=SECONDS),
    ]
    with quorumlog.connect("memory:") as client:
        client.create_topic("t", config={"key_index": True})
        client.create_topic("empty")
        for call in CALLS + others:
            with pytest.raises(InvalidArgument, match=MISREAD):
                call(client)
        assert client.offset("t", 0, "latest") == client.offset("empty", 0, "latest") == 0


@pytest.mark.parametrize("call", CALLS)
async def test_the_asyncio_client_refuses_them(call):
    async with quorumlog.connect_async("memory:") as client:
        await client.create_topic("t", config={"key_index": True})
        await client.create_topic("empty")
        with pytest.raises(InvalidArgument, match=MISREAD):
            await call(client)


@pytest.mark.parametrize("codec", [None, JSON])
def test_an_embedded_log_refuses_them(tmp_path, codec):
    with quorumlog.open(tmp_path / "log", codec=codec) as log:
        with pytest.raises(InvalidArgument, match="looks like seconds"):
            log.append(None, timestamp=SECONDS)
        with pytest.raises(InvalidArgument, match="only its keys"):
            log.append_batch({b"key": b"value"})
        assert list(log.read()) == []


@pytest.mark.long
def test_a_data_frame_is_no_list_of_records():
    import pandas as pd

    with quorumlog.connect("memory:") as client, pytest.raises(InvalidArgument, match="columns"):
        client.producer("t", codec=JSON).send_many(pd.DataFrame({"a": [1]}))


def test_a_datetime_in_early_1970_is_stored_found_and_copied():
    def reject(record):
        raise quorumlog.Reject("no")

    record = pickle.loads(pickle.dumps(replace(RecordData(b"x", b"k", timestamp=EARLY))))
    with quorumlog.connect("memory:") as client:
        client.create_topic("t", config={"key_index": True})
        client.producer("t").send_many([record])
        client.append_keyed("t", [record])
        client.append_once("t", {"id": record}, window_s=600)
        with client.consumer("t", since=EARLY, follow=False) as consumer:
            consumer.work(reject, dead_letter_topic="dead")
        with client.consumer("dead", follow=False) as consumer:
            assert [each.event_time for each in consumer] == [EARLY] * 3
        store = client.event_store("events")
        store.append("s", NewEvent({}, "A", timestamp=EARLY))
        assert [each.event_time for each in store.read("s", since=EARLY)] == [EARLY]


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
