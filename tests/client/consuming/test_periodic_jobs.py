"""Jobs that read a little and close: they advance, or say that their records will repeat."""

import marshal
import os
import subprocess
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import yaml

import quorumlog
from quorumlog import TimedOut


@pytest.fixture
def client():
    with quorumlog.connect("memory:periodic") as client:
        client.create_topic("in")
        client.append_at("in", 0, 0, [b"1"] * 5)
        yield client


def committed(client):
    return client.group("g").describe().partitions[0].position


def search(records):
    for _ in records:
        break
    return records


def handle_all(records):
    for record in records:
        repr(record)


def fail(records):
    for _ in records:
        raise KeyError


def dumps_values(consumer):
    try:
        for line in yaml.safe_dump(consumer.next_batch().values()).splitlines():
            repr(line)
    except TimedOut:
        pass


def skips_bad_values(consumer):
    values = consumer.next_batch().values()
    for value in values:
        try:
            fail([value])
        except KeyError:
            continue


def could_catch_an_error(consumer):
    with suppress(KeyError):
        for value in consumer.next_batch().values():
            repr(value)


def logs_errors(consumer):
    try:
        handle_all(consumer.next_batch().values())
    except Exception as error:
        print(type(error))


def absorb_error(records):
    with suppress(KeyError):
        fail(records)


def leaves_values(consumer):
    values = consumer.next_batch().values()
    for value in values:
        if value:
            break


def catches_an_error(consumer):
    try:
        fail(consumer.next_batch().values())
    except KeyError:
        return


def catches_an_error_further_up(consumer):
    def read():
        fail(consumer.next_batch().values())

    with suppress(KeyError):
        read()


FINISHING = [
    lambda consumer: handle_all(search(consumer.getmany(10))),
    lambda consumer: handle_all(search(consumer.next_batch()).records()),
    lambda consumer: handle_all(search(consumer.next_batch()).values()),
    logs_errors,
    dumps_values,
    skips_bad_values,
    could_catch_an_error,
]
DOUBTFUL = [
    lambda consumer: search(search(consumer.getmany(10))),
    lambda consumer: any(search(consumer.getmany(10))),
    lambda consumer: search(consumer.getmany(10))[-1],
    lambda consumer: max(each.offset for each in search(consumer.getmany(10))),
    lambda consumer: marshal.dumps(consumer.next_batch().values()),
    lambda consumer: absorb_error(consumer.next_batch().values()),
    lambda consumer: all(not each for each in consumer.next_batch().values()),
    leaves_values,
    catches_an_error,
    catches_an_error_further_up,
]


@pytest.mark.parametrize("job", FINISHING + DOUBTFUL)
def test_a_job_advances_or_is_told_that_it_repeats(client, job):
    consumer = client.group_consumer("in", "g")
    with warnings.catch_warnings(record=True, action="always") as caught:
        job(consumer)
        consumer.close()
    is_told = any("will repeat" in str(each.message) for each in caught)
    assert (committed(client), is_told) == ((5, False) if job in FINISHING else (0, True))


def test_the_end_of_a_block_does_not_finish_values_whose_loop_has_failed(client):
    with pytest.warns(match="will repeat"), client.group_consumer("in", "g") as consumer:
        absorb_error(consumer.next_batch().values())
    assert committed(client) == 0


@pytest.mark.parametrize("dump", [yaml.dump, yaml.safe_dump])
def test_values_are_serialized_as_a_list(client, dump):
    with client.group_consumer("in", "g") as consumer:
        text = dump({"values": consumer.next_batch().values()})
    assert text == dump({"values": [b"1"] * 5})


async def test_values_are_a_plain_list_in_a_loop_over_batches(client):
    with client.group_consumer("in", "g", follow=False) as consumer:
        for batch in consumer.batches():
            assert batch.values().__class__ is list
    async with quorumlog.connect_async("memory:periodic") as own:
        async for batch in own.consumer("in", checkpoint="c", follow=False).batches():
            assert batch.values().__class__ is list
    assert committed(client) == 5


def test_values_are_a_plain_list_if_no_close_commits(client):
    with client.group_consumer("in", "g", auto_commit_s=None) as consumer:
        assert consumer.next_batch().values().__class__ is list


def test_a_loop_that_is_taken_for_a_search_is_told_of_a_possible_loss(client):
    consumer = client.group_consumer("in", "g")
    handle_all(search(consumer.getmany(10)))
    with pytest.warns(DeprecationWarning, match="skipped are lost"):
        consumer.close()


async def test_a_job_that_takes_values_and_stops_itself_moves_its_checkpoint(client):
    async with quorumlog.connect_async("memory:periodic") as own:
        consumer = own.consumer("in", checkpoint="c")
        values = (await consumer.next_batch()).values()
        for value in values:
            repr(value)
        consumer.stop()
        await consumer.close()
    assert client.checkpoints("in")["c"] == {0: 5}


@pytest.mark.parametrize("has_thread_ended", [True, False])
def test_a_close_after_the_loop_of_another_thread_calls_back_and_commits(client, has_thread_ended):
    def read():
        for record in consumer:
            if record.offset == 4:
                has_all.set()

    has_all, seen = threading.Event(), []
    consumer = client.group_consumer(
        "in", "g", auto_commit_s=3600, on_revoked=lambda _: seen.append(committed(client))
    )
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(read)
        has_all.wait()
        consumer.stop()
        reading.result()
        if has_thread_ended:
            pool.shutdown()
        consumer.close()
    assert (seen, committed(client)) == ([0], 5)


def test_a_callback_that_fails_in_the_closing_thread_warns_and_commits_nothing(client):
    consumer = client.group_consumer("in", "g", auto_commit_s=3600, on_revoked=fail)
    with ThreadPoolExecutor(1) as pool:
        list(pool.map(next, [consumer] * 3))
    with pytest.warns(RuntimeWarning, match="repeat") as caught:
        consumer.close()
    assert "KeyError" in str(caught[0].message)
    assert committed(client) == 0


def test_a_job_that_reads_until_a_timeout_calls_back_and_commits(client):
    revoked = []
    consumer = client.group_consumer("in", "g", auto_commit_s=3600, on_revoked=revoked.extend)
    with suppress(TimedOut), consumer:
        consumer.next_batch()
        consumer.next_batch(0.01)
    assert (revoked, committed(client)) == ([("in", 0)], 5)


MODULE = """
import sys, threading, warnings, quorumlog

def leaves_a_poll(client):
    with client.group_consumer("in", "g") as consumer:
        for record in consumer.getmany(30):
            break

def never_calls_back(client):
    consumer = client.group_consumer("in", "g", auto_commit_s=3600, on_revoked=print)
    next(consumer), next(consumer)
    client.close()

def commits_only_at_times(client):
    with client.consumer("in", checkpoint="c") as consumer:
        next(consumer), consumer.commit(), next(consumer), consumer.stop()

def loses_an_output(client):
    client.fence("in", 0, 2)
    client.producer("in", fencing_token=1).produce(b"")

def is_correct(client):
    consumer = client.group_consumer("in", "g")
    values = consumer.next_batch().values()
    for value in values:
        repr(value)
    consumer.close()
    with client.consumer("in", checkpoint="c") as consumer:
        next(consumer), consumer.stop(), consumer.commit()

def run():
    for job in leaves_a_poll, never_calls_back, commits_only_at_times, loses_an_output, is_correct:
        with quorumlog.connect("memory:") as client:
            client.create_topic("in")
            client.append_at("in", 0, 0, [b"1"] * 5)
            job(client)
        print("END", file=sys.stderr)
"""


@pytest.mark.parametrize(
    ("start", "counts"),
    [
        ("run()", [1, 1, 1, 1, 0]),
        ("thread = threading.Thread(target=run); thread.start(); thread.join()", [1, 1, 1, 1, 0]),
        ("warnings.simplefilter('ignore', DeprecationWarning); run()", [0, 1, 1, 1, 0]),
    ],
)
def test_the_warnings_of_an_imported_module_are_shown_by_default(tmp_path, start, counts):
    (tmp_path / "jobs.py").write_text(MODULE)
    command = [sys.executable, "-c", f"from jobs import *; {start}"]
    env = {**os.environ, "PYTHONWARNINGS": "", "PYTHONDEVMODE": ""}
    ran = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=True)
    assert [each.count("Warning: ") for each in ran.stderr.split("END")[:-1]] == counts, ran.stderr
