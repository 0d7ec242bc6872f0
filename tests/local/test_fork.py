"""A client of a directory that was used before a fork."""

import subprocess
import sys

import pytest

from support.shared_directories import released_afterwards

pytestmark = pytest.mark.cluster

PROGRAM = """
import gc, os, sys, quorumlog
from quorumlog.eventstore import NewEvent
from quorumlog.errors import Closed, WrongContext

def raises(kind, call, *arguments):
    try:
        call(*arguments)
    except kind:
        return True

def in_child(work):
    if not (child := os.fork()):
        gc.collect()
        work()
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0

def use():
    with lock:
        producer.send("v")
        table.put(str(len(table.list())), 1, if_absent=True)
        store.append("s", NewEvent({}, "Used"))

def child():
    use()
    delivered = []
    for value in (b"a", b"b"):
        other.produce(value, delivered.append)
    other.flush()
    assert [each.offset for each in delivered] == [1, 2]
    in_child(use)
    with queue:
        queue.get(20).accept()
    assert raises(WrongContext, consumer.next_batch)
    assert raises(WrongContext, held.holders)
    assert raises(Closed, closed_producer.send, b"")
    assert raises(Closed, closed_client.list_topics)
    entered._lease._renewed_s -= 3600  # only the parent renews it
    table.delete("absent", fencing_token=entered.token)
    held.__exit__(None)
    client.close()

client = quorumlog.connect("file:data")
client.create_topic("t")
with quorumlog.connect("file:data") as closed_client, client.producer("t") as closed_producer:
    closed_client.list_topics()
producer = client.producer("t", codec=quorumlog.JSON)
table, store = client.table("s", codec=quorumlog.JSON), client.event_store("e")
lock, held = table.lock("free"), table.lock("held")
consumer, queue = client.consumer("t"), client.queue("t", "g")
consumer.open()
client.create_topic("u")
other = client.producer("u")
other.produce(b"parent", repr)
other.flush()
use()
entered = held.__enter__()
producer.submit("in flight")
in_child(child)
use()
assert len(held.holders()) == 1
assert client.offset("t", 0, "latest") == 5
assert client.offset("e", 0, "latest") == len(table.list()) == 4
assert [next(consumer).offset for _ in range(5)] == [0, 1, 2, 3, 4]
client.close()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "prelude",
    ["", pytest.param("import sys; sys.modules['uvloop'] = None", marks=pytest.mark.slow)],
    ids=["default", "without uvloop"],
)
def test_handles_work_in_children_and_leave_the_parent_alone(tmp_path, prelude):
    command = [sys.executable, "-Wignore::DeprecationWarning", "-c", prelude + PROGRAM]
    with released_afterwards(tmp_path / "data"):
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=60, check=False)
    assert (ended.stderr.decode(), ended.returncode) == ("", 0)
