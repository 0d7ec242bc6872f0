"""Clients of all addresses after the main thread, under gevent, and in logging handlers."""

import subprocess
import sys
from uuid import uuid4

import pytest

from quorumlog.testing import Cluster

pytestmark = pytest.mark.long

SERVICE = """
import sys, threading, quorumlog

address, name = sys.argv[1:]

def serve():
    with quorumlog.connect(address) as client:
        client.create_topic(name)
        with client.producer(name) as producer, client.table(name + "-locks").lock("lock"):
            for _ in range(12):  # a stream to a cluster moves to TCP
                producer.send(b"job")
        with client.queue(name, name + "-workers") as queue:
            stop = threading.Event()
            queue.work(lambda job: stop.set(), concurrency=2, stop=stop)

async def serve_async():
    from quorumlog.eventstore import NewEvent

    async with quorumlog.connect_async(address) as client:
        store = client.event_store(name + "-events", subject_keys="keys.db")
        await store.append("a", NewEvent("served", "told", subject="ada"))
        print(*(event.data for event in await store.load("a")))

def main():
    import asyncio

    serve()
    asyncio.run(serve_async())
"""

AFTER_MAIN_THREAD = """
threading.Thread(target=lambda: (threading.main_thread().join(), main())).start()
"""

GEVENT = """
from gevent import monkey, sleep
monkey.patch_all(thread=False)
sleep(0)
"""

WITHOUT_UVLOOP = "import sys; sys.modules['uvloop'] = None\n"

LOGGING = """
import logging.handlers, queue, sys, threading, quorumlog

address, name = sys.argv[1:]
client = quorumlog.connect(address)
producer = client.producer(name)
is_stored = threading.Event()

class ToTopic(logging.Handler):
    def emit(self, record):
        if record.msg == "started":
            client.create_topic(name)
            producer.produce(b"order", lambda _: logging.error("from a callback"))
        producer.send(self.format(record).encode())
        if record.msg == "from a callback":
            is_stored.set()

records = queue.SimpleQueue()
queued = logging.handlers.QueueHandler(records)
logging.basicConfig(level=logging.DEBUG, format="%(message)s", handlers=[queued])
listener = logging.handlers.QueueListener(records, ToTopic())
listener.start()
logging.info("started")
is_stored.wait()
listener.stop()
with client.consumer(name, follow=False) as consumer:
    for record in consumer:
        print(record.value.decode())
"""

FILTERS = """
import logging, sys, quorumlog

class Own(logging.Handler):
    def emit(self, record): ...

logging.basicConfig(handlers=[handler := Own()])
with quorumlog.connect(sys.argv[1]) as client:
    client.list_topics()
    print(handler.filters)
"""


@pytest.fixture(scope="module")
def server():
    with Cluster(1) as cluster:
        yield cluster.servers[0]


@pytest.fixture
def run(request, tmp_path):
    """Returns the output of a program, which must end without any complaint."""

    def run(program, address):
        if address == "cluster":
            address = request.getfixturevalue("server")
        command = [sys.executable, "-c", program, address, uuid4().hex]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=50)
        assert (done.returncode, done.stderr) == (0, ""), done.stderr
        return done.stdout.splitlines()

    return run


SHARED, EXCLUSIVE = "file:data/", "file:data/?exclusive=1"
everywhere = pytest.mark.parametrize(
    "address", ["memory:", SHARED, EXCLUSIVE, pytest.param("cluster", marks=pytest.mark.cluster)]
)


@everywhere
def test_a_thread_connects_after_the_main_thread_has_ended(run, address):
    assert run(SERVICE + AFTER_MAIN_THREAD, address) == ["served"]


def test_a_thread_connects_after_the_thread_pools_were_shut_down(run):
    program = "import concurrent.futures.thread" + SERVICE + AFTER_MAIN_THREAD
    assert run(program, EXCLUSIVE) == ["served"]


@everywhere
def test_a_function_of_atexit_connects(run, address):
    assert run(SERVICE + "import atexit; atexit.register(main)", address) == ["served"]


@everywhere
def test_a_client_works_in_an_atexit_function_that_is_older_than_the_import(run, address):
    program = """
import atexit, sys
atexit.register(lambda: print(table.get("key").value.decode(), is_program_ending()))

import quorumlog
from quorumlog._base.runtime.program_end import at_program_end, is_program_ending
at_program_end(lambda: print("ended"))
table = quorumlog.connect(sys.argv[1]).table(sys.argv[2])
table.put("key", b"served")
"""
    assert run(program, address) == ["served False", "ended"]


FORK = """
import asyncio, os, signal, warnings
os.environ["GRPC_VERBOSITY"] = "ERROR"
warnings.simplefilter("ignore", DeprecationWarning)  # of a fork with threads

def serve_in_child():
    if not os.fork():
        signal.alarm(40)
        try:
            asyncio.run(serve_async())
        except quorumlog.errors.WrongContext:
            print("refused")
        sys.stdout.flush()
        os._exit(0)
    assert os.wait()[1] == 0
"""
BEFORE_FORK = {
    "closed client with streams": ("serve(); serve_in_child()", "served"),
    "channel of the program": (
        """
import grpc.aio
async def parent():
    async with grpc.aio.insecure_channel(address):
        serve()
        serve_in_child()
asyncio.run(parent())
""",
        "refused",
    ),
    "open client, and renamed threads": (
        """
with quorumlog.connect(address) as client:
    client.list_topics()
    for thread in threading.enumerate():
        thread.name = "renamed"
    serve_in_child()
""",
        "refused",
    ),
}


@pytest.mark.cluster
@pytest.mark.parametrize("case", BEFORE_FORK)
def test_a_child_uses_a_cluster_unless_grpc_was_in_use_at_the_fork(run, case):
    program, outcome = BEFORE_FORK[case]
    assert run(SERVICE + FORK + program, "cluster") == [outcome]


@everywhere
def test_clients_work_under_gevent_with_real_threads(run, address):
    pytest.importorskip("gevent")
    assert run(GEVENT + SERVICE + "main()", address) == ["served"]


def test_embedded_logs_work_if_gevent_has_replaced_the_threads(run):
    pytest.importorskip("gevent")
    program = """
from gevent import monkey
monkey.patch_all()
import quorumlog
from eventsourcing.application import Application

with quorumlog.open("log", fsync="interval") as log:
    log.append(b"value")
Application({"PERSISTENCE_MODULE": "quorumlog.eventsourcing", "QUORUMLOG_PATH": "."}).close()
quorumlog.open("application_events").close()
print("served")
"""
    assert run(program, "") == ["served"]


def test_gevent_needs_no_uvloop(run):
    pytest.importorskip("gevent")
    assert run(WITHOUT_UVLOOP + GEVENT + SERVICE + "main()", SHARED) == ["served"]


@everywhere
def test_a_logging_handler_behind_a_queue_writes_to_a_topic(run, address):
    assert {"started", "from a callback"} <= set(run(LOGGING, address))


def test_a_logging_handler_gets_the_records_of_the_node_and_of_asyncio(run):
    events = {line.split()[0] for line in run(WITHOUT_UVLOOP + LOGGING, EXCLUSIVE)}
    assert {"leadership_won", "Using"} <= events


@everywhere
def test_a_client_does_not_alter_the_logging_handlers(run, address):
    assert run(FILTERS, address) == ["[]"]
