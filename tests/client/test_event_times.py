"""Every way to write a record takes an event time, and everything that copies it keeps the time."""

import json
from datetime import UTC, datetime

import pytest

import quorumlog
from quorumlog import JSON, Compaction, InvalidArgument, RecordData
from quorumlog.backups import back_up_node, restore_partition
from quorumlog.cli.main import run
from quorumlog.types import given_time_ms
from support.waiting import until

JULY, JULY_MS = datetime(2013, 7, 1, tzinfo=UTC), 1_372_636_800_000
TIMES = [JULY_MS, None, 0, -1]
RECORDS = [RecordData(b"1", f"k{time}", timestamp=time) for time in TIMES]


def times(records):
    return list(map(given_time_ms, records))


def stored(client, topic="t"):
    return times(record for batch in client.fetch(topic, 0) for record in batch)


@pytest.fixture
def client():
    with quorumlog.connect("memory:") as client:
        client.create_topic("t", config={"key_index": True})
        yield client


def test_producers_and_consumers_with_a_codec(client):
    with client.producer("t", codec=JSON) as producer:
        sent = producer.send(1, timestamp=JULY)
        producer.submit(2, timestamp=-1).result()
        producer.send_many([3, RecordData(4, timestamp=0)])
        with pytest.raises(InvalidArgument, match="time zone"):
            producer.send(5, timestamp=JULY.replace(tzinfo=None))
    with client.consumer("t", start="earliest", end="latest", codec=JSON) as consumer:
        first, _, third, _ = records = list(consumer)
    assert times(records) == [JULY_MS, -1, None, 0]
    assert (first.value, first.event_time, first.timestamp_ms) == (1, JULY, sent.timestamp_ms)
    assert third.event_time_ms == third.timestamp_ms


def test_conditional_keyed_and_deduplicated_appends(client):
    client.append_at("t", 0, 0, RECORDS)
    client.append_keyed("t", RECORDS)
    client.append_once("t", dict(zip("abcd", RECORDS, strict=True)), window_s=60)
    assert stored(client) == TIMES * 3
    assert times(client.newest("t", each.key) for each in RECORDS) == TIMES


def test_outputs_of_transactions_and_groups(client):
    client.create_topic("out")
    client.table("table").transaction().append("t", b"", timestamp=JULY).commit()
    with client.consumer("t", group="g", auto_commit_s=None) as consumer:
        record = next(consumer)
        with consumer.transaction() as outputs:
            outputs.append("out", record.value, timestamp=record.event_time)
    assert stored(client, "out") == [JULY_MS]


async def test_jobs_dead_letters_and_their_redrive():
    async with quorumlog.connect_async("memory:") as client:
        await client.create_topic("t")
        appended = await client.append_at("t", 0, 0, RECORDS)
        group = client.group("q")

        async def are_dead():
            return times([each.record async for each in group.dead_letters("t")]) == TIMES

        async def reject_all():
            for time in TIMES:
                job = await queue.get(30)
                assert job.event_time_ms == (appended.timestamp_ms if time is None else time)
                assert (job.event_time, job.partition) == (job.record.event_time, 0)
                await job.reject("no")

        async with client.queue("t", "q") as queue:
            await reject_all()
            await until(are_dead)
            assert await group.redrive("t") == len(TIMES)
            await reject_all()


async def test_embedded_logs_with_a_codec(tmp_path):
    async with quorumlog.open_async(tmp_path, codec=JSON, key_index=True) as log:
        await log.append(1, key="k", timestamp=JULY)
        assert times([each async for each in log.read()]) == [JULY_MS]
    with quorumlog.open(tmp_path, codec=JSON, key_index=True) as log:
        log.append(2, key="k")
        log.append(3, key="k", timestamp=0)
        log.append_keyed([RecordData(4, "k", timestamp=-1)])
        assert times(log.read()) == times(log.read_key("k")) == times(log.read_versioned()) == TIMES


def test_compaction_import_backup_and_dump(tmp_path, capsys):
    compaction = Compaction(min_dirty_ratio=0, max_lag_s=0)
    with quorumlog.open(tmp_path / "log", compaction=compaction, segment_bytes=2048) as log:
        # Compaction keeps the last record of a key, not the one with the latest event time.
        log.append_batch([RecordData(b"x" * 2048, "k0", timestamp=JULY), *RECORDS])
        log.append(b"", key="last")
        log.housekeep()
    quorumlog.import_logs({"t": tmp_path / "log"}, tmp_path / "node")
    back_up_node(tmp_path / "node", tmp_path / "backup")
    restore_partition(tmp_path / "backup", "1", tmp_path / "restored")
    dump = ["log", "dump", str(tmp_path / "restored"), "--records"]
    assert run([*dump, "--json"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [json.loads(each).get("event_time_ms") for each in lines] == [*TIMES, None]
    assert run(dump) == 0
    assert "k0\t1\tevent_time_ms=0\n" in capsys.readouterr().out


@pytest.mark.parametrize(("year", "retention_ms"), [(2013, 3_600_000), (9999, 1)])
async def test_retention_goes_by_the_time_of_the_append(tmp_path, year, retention_ms):
    with quorumlog.open(tmp_path, segment_bytes=2048, retention_ms=retention_ms) as log:
        for _ in range(3):
            log.append(b"x" * 2048, timestamp=JULY.replace(year=year))

        def has_deleted():
            log.housekeep()
            return log.start_offset > 0

        if year == 2013:
            assert not has_deleted()
        else:
            await until(has_deleted)
