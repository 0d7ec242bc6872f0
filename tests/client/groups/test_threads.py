"""Groups and queues without asyncio."""

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from quorumlog import Closed, InvalidArgument, Reject
from quorumlog.testing import Cluster
from support.waiting import wait_for


@pytest.fixture(scope="module")
def node():
    with Cluster(1) as cluster:
        yield cluster


@pytest.fixture
def client(node):
    with node.client() as client:
        client.create_topic("in")
        with client.producer("in") as producer:
            producer.send_many([b"0", b"1", b"2"])
        yield client
        for topic in client.list_topics():
            client.delete_topic(topic.name, force=True)


def position(client):
    return client.group("g").describe().partitions[0].position


def test_ctrl_c_commits_only_processed_records_and_callbacks_run_in_the_thread(client):
    def read():
        with client.consumer("in", group="g", on_assigned=note, auto_commit_s=5) as consumer:
            consumer.getmany(20, max_records=1)
            consumer.next_batch()
            raise KeyboardInterrupt

    def note(partitions):
        threads.append(threading.current_thread())

    threads = []
    with pytest.raises(KeyboardInterrupt):
        read()
    assert (position(client), threads) == (1, [threading.current_thread()])
    with client.consumer("in", group="g", auto_commit_s=5) as consumer:
        assert next(consumer).offset == 1
        consumer.commit()
    assert position(client) == 2


def test_closing_from_another_thread_commits_and_ends_the_iteration(client):
    def read():
        with consumer:
            list(consumer)

    def is_waiting():
        return not consumer._member.is_processing

    consumer = client.consumer("in", group="g", auto_commit_s=5)
    consumer.open()
    with ThreadPoolExecutor(1) as threads:
        reading = threads.submit(read)
        wait_for("all are read", lambda: consumer.assignment and consumer.position("in", 0) == 3)
        wait_for("it waits", lambda: client._background.call(is_waiting))
        consumer.close()
        assert isinstance(reading.exception(), Closed)
    assert position(client) == 3


def test_a_transaction_is_committed_or_its_inputs_come_again(client):
    client.create_topic("out")
    with client.consumer("in", group="g", auto_commit_s=None) as consumer:
        consumer.transaction().append("out", next(consumer).value).abort()
        with consumer.transaction() as transaction:
            transaction.append("out", next(consumer).value)
    assert (position(client), client.fetch("out", 0, 0)[0].values()) == (1, [b"0"])


def test_handlers_run_in_threads_until_they_are_stopped(client):
    def handle(job):
        if job.attempt == 1:
            together.wait(20)
        if job.offset == 0:
            raise Reject("no")
        if job.offset == 1 and job.attempt == 1:
            next(iter(()))
        if job.offset == 1:
            stop.set()

    together, stop, group = threading.Barrier(3), threading.Event(), client.group("g")
    with client.queue("in", "g") as queue:
        queue.work(handle, concurrency=3, retry_delay_s=0, stop=stop)
    (letter,) = wait_for("the dead letter", lambda: list(group.dead_letters("in")))
    assert (letter.reason, group.describe().lag, group.redrive("in")) == ("no", 0, 1)
    with client.queue("in", "g") as queue:
        next(queue).accept()
        with pytest.raises(TimeoutError):
            queue.get(0)


def test_a_handler_that_exits_or_returns_a_coroutine_ends_the_work(client):
    async def handle(job):
        pass

    with client.queue("in", "g") as queue:
        with pytest.raises(SystemExit, match="3"):
            queue.work(lambda job: sys.exit(3))
        for handler in (handle, lambda job: handle(job)):
            with pytest.raises(InvalidArgument, match="async"):
                queue.work(handler)
    assert client.group("g").describe().lag == 3


def test_ctrl_c_gives_back_the_job_of_a_handler_after_the_grace_period(client):
    class Interrupting(threading.Event):
        def wait(self, timeout=None):
            begun.wait(20)
            raise KeyboardInterrupt

    def handle(job):
        begun.set()
        ended.wait(20)

    begun, ended = threading.Event(), threading.Event()
    with client.queue("in", "g") as queue:
        with pytest.raises(KeyboardInterrupt):
            queue.work(handle, stop=Interrupting(), grace_s=0)
        ended.set()
    with client.queue("in", "g") as queue:
        job = queue.get(20)
        assert (job.offset, job.attempt) == (0, 1)


WORKS_IN_A_DAEMON = """
import sys, threading
from quorumlog import Client

def handle(job):
    has_begun.set()
    threading.main_thread().join()
    print("handled", job.offset, flush=True)

has_begun = threading.Event()
queue = Client(sys.argv[1]).queue("in", "g")
threading.Thread(target=queue.work, args=[handle], daemon=True).start()
has_begun.wait()
"""


@pytest.mark.slow
def test_a_program_that_works_in_a_daemon_thread_ends_after_its_running_handlers(node, client):
    command = [sys.executable, "-c", WORKS_IN_A_DAEMON, node.servers[0]]
    assert subprocess.check_output(command, text=True, timeout=60).startswith("handled 0\n")
