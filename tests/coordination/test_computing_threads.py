"""Leases of a process that cannot renew them, because its threads keep the GIL."""

import os
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from quorumlog.client.renewer import MANY_THREADS
from quorumlog.testing import Cluster
from support.renewer import is_renewed_externally
from support.waiting import wait_for

pytestmark = pytest.mark.cluster

# A long switch interval lets one computing thread starve the client's as surely as hundreds do, and
# takes only one processor from the other tests.
HOLDER = """
import sys, threading, time
from quorumlog import Client
from quorumlog.client.renewer import MANY_THREADS

for _ in range(MANY_THREADS):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
client = Client(sys.argv[1])
lock = client.lock("held", ttl_s=4).acquire()
leadership = client.election("led", ttl_s=4).campaign()
consumer = client.consumer("in", group="readers", ttl_s=4, auto_commit_s=None)
next(consumer)
job = client.queue("in", "workers", ttl_s=4).get()
client._background.run(client._client._table_calls.renewer.prepare(0))
print("holds", flush=True)
if sys.argv[2] == "hangs":
    client._background.call(time.sleep, 1000)
sys.setswitchinterval(1000)
end_s = time.monotonic() + float(sys.argv[2])
while time.monotonic() < end_s:
    pass
sys.setswitchinterval(0.005)
are_valid = lock.is_valid, leadership.is_valid, job.is_held
lock.transaction().put("fenced", b"").commit()
leadership.announce("still")
consumer.commit()
job.accept()
print(*are_valid)
client.close()
"""


@pytest.fixture
def cluster():
    with Cluster(1) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with cluster.client() as client:
        client.create_topic("in")
        with client.producer("in") as producer:
            producer.send(b"1")
        yield client


@contextmanager
def holding(cluster, computes_s, program=HOLDER):
    command = [sys.executable, "-c", program, cluster.servers[0], computes_s]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "holds\n"
            yield process
        finally:
            process.kill()


def renewers(parent):
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            if path.read_bytes().endswith(b"renewer_process\0%d\0" % parent):
                found.append(int(path.parent.name))
    return found


@pytest.mark.slow
def test_locks_leaders_members_and_jobs_outlast_computing_threads(cluster, client):
    with holding(cluster, "6") as process:
        assert process.stdout.read() == "True True True\n"
        assert process.wait(30) == 0


@pytest.mark.slow
@pytest.mark.parametrize("failure", [signal.SIGSTOP, signal.SIGKILL, "hangs"])
def test_no_lease_is_renewed_for_a_process_that_does_not_run(cluster, client, failure):
    with holding(cluster, failure if failure == "hangs" else "1000") as process:
        assert len(renewers(process.pid)) == 1
        if failure != "hangs":
            process.send_signal(failure)
        client.lock("held", timeout_s=30).acquire().release()
    wait_for("the end of the renewer", lambda: not renewers(process.pid))


def test_clients_share_one_renewer_which_is_restarted_and_ends_with_them(cluster, monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)  # as in the Python of conda
    with ExitStack() as stack:
        ended = threading.Event()
        stack.callback(ended.set)
        for name in "ab":
            stack.enter_context(stack.enter_context(cluster.client()).lock(name))
        for _ in range(MANY_THREADS):
            threading.Thread(target=ended.wait).start()
        (first,) = wait_for("a renewer", lambda: renewers(os.getpid()))
        os.kill(first, signal.SIGKILL)
        wait_for("another renewer", lambda: set(renewers(os.getpid())) - {first})
        stack.enter_context(stack.enter_context(cluster.client()).lock("c"))
        assert len(renewers(os.getpid())) == 1
    assert renewers(os.getpid()) == []


WITHOUT_LOOP = """
import asyncio, sys
from quorumlog import AsyncClient
from quorumlog.client.renewer import MANY_THREADS

async def acquire():
    await client.lock("held", ttl_s=1).acquire()
    await client._table_calls.renewer.prepare(MANY_THREADS)

client, loop = AsyncClient(sys.argv[1]), asyncio.new_event_loop()
loop.run_until_complete(acquire())
print("holds", flush=True)
while True:
    pass
"""


@pytest.mark.slow
def test_a_program_that_computes_loses_its_leases_if_its_event_loop_never_runs(cluster, client):
    with holding(cluster, "", WITHOUT_LOOP) as process:
        client.lock("held", timeout_s=40).acquire().release()
        assert process.poll() is None


@pytest.mark.slow
def test_modules_of_the_program_do_not_replace_those_of_python(client, tmp_path, monkeypatch):
    (tmp_path / "token.py").write_text("raise SystemExit")
    monkeypatch.syspath_prepend(tmp_path)  # as `quorumlog work` does with the current directory
    assert is_renewed_externally(client)
