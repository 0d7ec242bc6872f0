"""Objects raise ``WrongContext`` where they cannot work."""

import asyncio
import subprocess
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from quorumlog import Node, NodeConfig, Replicated
from quorumlog._base.runtime import affinity
from quorumlog._shared.net import grpc_use
from quorumlog.client.blocking.client import Client
from quorumlog.client.client import AsyncClient
from quorumlog.errors import Closed, WrongContext
from support.hooked_cluster import HookedCluster, client_of, fill, filled
from support.replicated_group import Ledger
from support.virtual_time import run, simulated
from support.waiting import wait_for


async def _produce(client: AsyncClient) -> None:
    async with client.producer("t") as producer:
        await producer.send(b"v")


async def _consume(client: AsyncClient) -> None:
    async with client.consumer("t", follow=False) as consumer:
        assert [record async for record in consumer]


@pytest.mark.parametrize("use", [_produce, _consume, AsyncClient.list_topics])
def test_a_client_works_in_one_event_loop(use: Callable[[AsyncClient], Awaitable[object]]) -> None:
    cluster = HookedCluster(nodes=1)
    client = client_of(cluster)

    async def first() -> None:
        filled(cluster.add_topic("t")[0])
        await use(client)

    async def second() -> None:
        with pytest.raises(WrongContext, match="another event loop"):
            await use(client)
        await client.close()

    run(first())
    run(second())


def test_producers_and_consumers_cannot_be_used_in_another_event_loop() -> None:
    cluster = HookedCluster(nodes=1)
    client = client_of(cluster)
    producer, consumer = client.producer("t"), client.consumer("t")

    async def first() -> None:
        cluster.add_topic("t")
        await producer.send(b"v")
        await anext(consumer)

    async def second() -> None:
        for call in (producer.send(b"v"), producer.flush(), producer.close(), anext(consumer)):
            with pytest.raises(WrongContext):
                await call
        producer.abort()
        await consumer.close()

    run(first())
    run(second())


@simulated
async def test_a_second_task_cannot_iterate_the_same_consumer() -> None:
    cluster = HookedCluster(nodes=1)
    partition = cluster.add_topic("t")[0]
    async with client_of(cluster) as client, client.consumer("t") as consumer:
        first = asyncio.ensure_future(anext(consumer))
        await asyncio.sleep(1)
        with pytest.raises(WrongContext, match="another task"):
            await anext(consumer)
        fill(partition, [b"a", b"b"])
        assert (await first).value == b"a"
        assert (await asyncio.ensure_future(anext(consumer))).value == b"b"


def test_a_second_thread_cannot_iterate_the_same_consumer() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    with Client(*cluster.addresses, connector=cluster) as client, ThreadPoolExecutor(1) as pool:
        consumer = client.consumer("t")
        consumer.open()
        first = pool.submit(next, consumer)
        wait_for("the first thread", lambda: consumer._calls._waiting_thread is not None)
        with pytest.raises(WrongContext, match="another thread"):
            next(consumer)
        with client.producer("t") as producer:
            producer.send(b"v")
        assert first.result(30).value == b"v"


@simulated
async def test_two_tasks_can_open_a_consumer_concurrently() -> None:
    cluster = HookedCluster(nodes=1)
    filled(cluster.add_topic("t")[0], batches=2)
    async with client_of(cluster) as client:
        consumer = client.consumer("t", follow=False)
        _, batch = await asyncio.gather(consumer.open(), consumer.next_batch())
        assert batch is not None


def test_a_client_can_be_closed_after_a_fork(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    with Client(*cluster.addresses, connector=cluster) as client:
        producer, consumer = client.producer("t"), client.consumer("t")
        producer.send(b"v")
        with monkeypatch.context() as fork:
            fork.setattr(affinity, "_forks", 1)
            for call in (client.list_topics, consumer.next_batch, producer.flush):
                with pytest.raises(WrongContext):
                    call()
            producer.abort()
            consumer.close()
            client.close()
        assert next(consumer).value == b"v"


@pytest.mark.parametrize(
    ("module", "name", "threads"),
    [
        ("gevent.monkey", "is_module_patched", "threading"),
        ("eventlet.patcher", "is_monkey_patched", "thread"),
    ],
)
def test_a_client_raises_an_error_if_threads_are_patched(
    monkeypatch: pytest.MonkeyPatch, module: str, name: str, threads: str
) -> None:
    monkeypatch.setitem(
        sys.modules, module, SimpleNamespace(**{name: lambda patched: patched == threads})
    )
    with Client("127.0.0.1:1") as client, pytest.raises(WrongContext, match=module.split(".")[0]):
        client.list_topics()


def test_a_client_cannot_be_used_in_its_own_callbacks() -> None:
    cluster = HookedCluster(nodes=1)
    cluster.add_topic("t")
    with Client(*cluster.addresses, connector=cluster) as client, client.producer("t") as producer:
        outcome: list[BaseException | None] = []

        def again(_: object) -> None:
            try:
                client.list_topics()
            except Closed as error:
                outcome.append(error)

        producer.submit(b"v").add_done_callback(again)
        producer.flush()
        client.list_topics()
    assert isinstance(outcome[0], WrongContext)


async def test_a_node_does_not_start_after_a_fork_with_grpc_in_use(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(grpc_use._fork, "is_damaged", True)
    config = NodeConfig(data_dir=str(tmp_path / "a"), listen="127.0.0.1:0", gossip="127.0.0.1:0")
    group = Replicated(Ledger(), node="a", peers={"a": "127.0.0.1:1"}, data_dir=tmp_path / "b")
    for node in (Node(config), group):
        with pytest.raises(WrongContext, match="when this process was forked"):
            await node.start()
        await node.close()


def _python(program: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False
    )


@pytest.mark.long
def test_a_program_ends_if_a_destructor_uses_its_client() -> None:
    ended = _python("""
from quorumlog import Client
from quorumlog.errors import Unavailable

class Audit:
    def __init__(self):
        self.client = Client("127.0.0.1:1", connect_timeout_s=0.01)
        try:
            self.client.list_topics()
        except Unavailable:
            pass

    def __del__(self):
        try:
            self.client.producer("t").send(b"the end")
        finally:
            self.client.close()

audit = Audit()
""")
    assert ended.returncode == 0
    assert "WrongContext: this client cannot be used while the interpreter" in ended.stderr


_FORKS = """
import os
from quorumlog import Client
from quorumlog.errors import QuorumlogError

errors = []

def outcome(client):
    try:
        client.list_topics()
    except QuorumlogError as error:
        errors.append(error)
        return type(error).__name__

def new():
    return Client("127.0.0.1:1", connect_timeout_s=0.01)

def in_a_fork(*clients):
    reader, writer = os.pipe()
    if os.fork() == 0:
        os.write(writer, " ".join(outcome(client()) for client in clients).encode())
        raise SystemExit
    os.close(writer)
    print(os.read(reader, 1000).decode())
    assert os.wait()[1] == 0

early = new()
in_a_fork(lambda: early, new)
with new() as client:
    outcome(client)
in_a_fork(lambda: early, new)
in_a_fork(lambda: client, new)
open = new()
outcome(open)
in_a_fork(lambda: open, lambda: early, new)
print(outcome(open))
"""


@pytest.mark.long
def test_forked_processes_can_use_grpc_or_raise_an_error() -> None:
    ended = _python(_FORKS)
    assert ended.stdout.splitlines() == [
        "Unavailable Unavailable",
        "Unavailable Unavailable",
        "WrongContext Unavailable",
        "WrongContext WrongContext WrongContext",
        "Unavailable",
    ], ended.stderr
    assert ended.returncode == 0


def test_a_forked_process_can_drop_a_channel_of_the_program(tmp_path: Path) -> None:
    program = """
import asyncio, os, signal, sys, grpc, quorumlog._shared.net.channels

async def connect():
    return grpc.aio.insecure_channel("unix:unused")

channel = asyncio.run(connect())
if not os.fork():
    signal.alarm(30)
    del channel
    sys.exit()
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
