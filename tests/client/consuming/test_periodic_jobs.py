"""Jobs that read a little and close: they advance, or say that their records will repeat."""

import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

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


def fail(partitions):
    raise KeyError


def test_a_job_that_commits_its_batch_advances(client):
    with client.consumer("in", group="g", auto_commit_s=None) as consumer:
        batch = consumer.next_batch()
        assert batch.values() == [b"1"] * 5
        consumer.commit(batch)
    assert committed(client) == 5


@pytest.mark.parametrize("has_thread_ended", [True, False])
def test_a_close_after_the_loop_of_another_thread_calls_back_and_commits(client, has_thread_ended):
    def read():
        for record in consumer:
            if record.offset == 4:
                has_all.set()

    has_all, seen = threading.Event(), []
    consumer = client.consumer(
        "in", group="g", auto_commit_s=3600, on_revoked=lambda _: seen.append(committed(client))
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
    consumer = client.consumer("in", group="g", auto_commit_s=3600, on_revoked=fail)
    with ThreadPoolExecutor(1) as pool:
        list(pool.map(next, [consumer] * 3))
    with pytest.warns(RuntimeWarning, match="repeat") as caught:
        consumer.close()
    assert "KeyError" in str(caught[0].message)
    assert committed(client) == 0


def test_a_job_that_reads_until_a_timeout_calls_back_and_commits(client):
    revoked = []
    consumer = client.consumer("in", group="g", auto_commit_s=3600, on_revoked=revoked.extend)
    with suppress(TimedOut), consumer:
        consumer.next_batch()
        consumer.next_batch(0.01)
    assert (revoked, committed(client)) == ([("in", 0)], 5)


MODULE = """
import sys, threading, quorumlog
from contextlib import suppress

def never_calls_back(client):
    consumer = client.consumer("in", group="g", auto_commit_s=3600, on_revoked=print)
    next(consumer), next(consumer)
    client.close()

def loses_an_output(client):
    client.fence("in", 0, 2)
    client.producer("in", fencing_token=1).produce(b"")
    raise ZeroDivisionError  # a normal close raises instead of warning

def is_correct(client):
    with client.consumer("in", group="g", auto_commit_s=None) as consumer:
        consumer.commit(consumer.next_batch())

def run():
    for job in never_calls_back, loses_an_output, is_correct:
        with suppress(ZeroDivisionError), quorumlog.connect("memory:") as client:
            client.create_topic("in")
            client.append_at("in", 0, 0, [b"1"] * 5)
            job(client)
        print("END", file=sys.stderr)
"""


@pytest.mark.parametrize(
    "start", ["run()", "thread = threading.Thread(target=run); thread.start(); thread.join()"]
)
def test_the_warnings_of_an_imported_module_are_shown_by_default(tmp_path, start):
    (tmp_path / "jobs.py").write_text(MODULE)
    command = [sys.executable, "-c", f"from jobs import *; {start}"]
    env = {**os.environ, "PYTHONWARNINGS": "", "PYTHONDEVMODE": ""}
    ran = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=True)
    assert [each.count("Warning: ") for each in ran.stderr.split("END")[:-1]] == [1, 1, 0], (
        ran.stderr
    )
