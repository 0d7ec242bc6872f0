"""After a single failure, every kind of operation continues within a few election timeouts.

The seeds of the other simulations pile up faults, so they have to allow a long recovery. Here one
node leads everything, and falls silent without closing a connection.
"""

import asyncio
import random
from collections import Counter
from functools import partial
from itertools import pairwise

import pytest

from quorumlog.client.transport import LOG_SERVICE, TABLES_SERVICE
from quorumlog.eventstore import NewEvent
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol._pb import table_pb2
from quorumlog.protocol.leader_watch import LeaderWatch, Wait
from quorumlog.server.broker import leader_relay
from quorumlog.server.metadata import proposer
from sim import rpc
from sim.mutant import Edit, Mutant
from sim.process import Process
from support.coordinators import in_cluster, new_client
from support.moving_cluster import SETTINGS

BOUND_S = 6 * SETTINGS.replication.raft.election_timeout_s
PACE_S = 0.2
TTL_S = 4
REPLICAS = ["n1", "n2", "n3"]
"""The first one fails. The fourth node has no partitions."""

GET = TABLES_SERVICE + "Get", table_pb2.GetRequest(table="kv", keys=["k"]), table_pb2.GetResponse
INIT_PRODUCER = LOG_SERVICE + "InitProducer", pb.InitProducerRequest(), pb.InitProducerResponse

# The programs run until the simulation ends, which may be in the middle of a send.
pytestmark = pytest.mark.filterwarnings("ignore:.*ended with an open producer")


@pytest.fixture(autouse=True)
def real_keepalive(monkeypatch):
    monkeypatch.setattr(rpc, "KEEPALIVE_S", 14.0)


def now_s():
    return asyncio.get_running_loop().time()


async def repeated(call):
    while True:
        yield await call()
        await asyncio.sleep(PACE_S)


async def entered(source):
    async with source:
        async for each in source:
            yield each


async def jobs(client):
    async for job in entered(client.queue("in", "q", ttl_s=TTL_S)):
        yield await job.accept()


async def commits(client):
    member = client.consumer("in", group="g", ttl_s=TTL_S, auto_commit_s=5)
    async for _ in entered(member):
        yield await member.commit()


async def holding(client):
    async with client.lock("l", ttl_s=TTL_S) as held:
        while held.is_valid:
            yield await asyncio.sleep(PACE_S)


async def send_once(client):
    async with client.producer("in") as producer:
        await producer.send(b"v")


def appends(client):
    store = client.event_store("e")
    return repeated(lambda: store.append("s", NewEvent(1, "E")))


def forwarded(cluster, node, call, _):
    connection = cluster.fabric.client(Process("plain")).connect(cluster.machines.addresses[node])
    return repeated(partial(connection.unary, *call, 30))


def programs(cluster):
    """Each takes a client of its own, and yields whenever it makes progress."""
    return {
        "producer": lambda c: repeated(partial(c.producer("in").send, b"v")),
        "new producer": lambda c: repeated(partial(send_once, c)),
        "producer id": lambda c: repeated(c._new_identity),
        "append": appends,
        "put": lambda c: repeated(partial(c.table("kv").put, "k", b"v")),
        "consumer": lambda c: entered(c.consumer("in")),
        "subscription": lambda c: c.event_store("e").subscribe(0),
        "selection": lambda c: c.event_store("e").subscribe(0, types=["E"]),
        "watch": lambda c: c.table("kv").watch(),
        "group": commits,
        "queue": jobs,
        "lock": holding,
        "forwarded by a replica": partial(forwarded, cluster, "n2", GET),
        "forwarded by another node": partial(forwarded, cluster, "n4", GET),
        "forwarded proposal": partial(forwarded, cluster, "n2", INIT_PRODUCER),
    }


async def lead_everything(cluster, client):
    for topic in cluster.metadata.topics():
        await client.assign_replicas(topic.name, 0, REPLICAS)
    await cluster.until(
        lambda: not any(each.partitions[0].pending_replicas for each in cluster.metadata.topics())
    )
    for topic in cluster.metadata.topics():
        await client.transfer_leadership(topic.name, 0, "n1")
    await cluster.hand_metadata_to(cluster.nodes["n1"])


async def check_failover(fail, seed, cluster, client):
    await client.create_topic("in")
    await client.create_topic("e", config={"key_index": True})
    await client.create_topic("kv", config={"table": True})
    progress = {name: [] for name in programs(cluster)}

    async def run(name, program):
        async for _ in program(new_client(cluster, f"{name} {seed}")):
            progress[name].append(now_s())

    for name, program in programs(cluster).items():
        cluster.loop.spawn(Process(name), run(name, program), name)
    await cluster.until(lambda: all(progress.values()))
    await lead_everything(cluster, client)
    await asyncio.sleep(1 + random.Random(seed).random())
    failed_s = now_s()
    fail(cluster, [f"{name} {seed}" for name in progress])
    await asyncio.sleep(TTL_S + BOUND_S)
    stalls_s = {}
    for name, times in progress.items():
        marks = [failed_s, *(each for each in times if each > failed_s), now_s()]
        stalls_s[name] = max(after - before for before, after in pairwise(marks))
    assert not {name: each for name, each in stalls_s.items() if each > BOUND_S}


def freeze(cluster, clients):
    cluster.nodes["n1"].pause()


def unplug(cluster, clients):
    for other in [*cluster.names[1:], *clients]:
        cluster.network.cut("n1", other)
        cluster.network.cut(other, "n1")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("fail", [freeze, unplug])
def test_every_operation_continues_soon_after_its_leader_falls_silent(fail, seed):
    in_cluster(partial(check_failover, fail, seed), size=4)


MUTANTS = [
    Mutant("silence is not probed", LeaderWatch, "_probe_if_due", lambda _: lambda *_: None),
    Mutant(
        "forwarded calls are not watched",
        leader_relay._Forwarding,
        "wait_at",
        Edit("self.watch if address else None", "None"),
    ),
    Mutant(
        "proposals stay with a silent leader",
        proposer,
        "_while_led_by",
        lambda _: lambda leader, replica, call: call,
    ),
]


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_the_function_of_each_mutant_exists(mutant):
    with mutant.applied():
        pass


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_the_bound_finds_calls_that_wait_for_their_own_timeout(mutant):
    assert mutant.failure_of(lambda: in_cluster(partial(check_failover, freeze, 0), size=4))


def counted_calls(cluster, process):
    """Count the calls that ``process`` begins from now on, by method."""
    calls, begin = Counter(), cluster.fabric.open

    def counting(caller, address, method):
        if caller.name == process:
            calls[method.rpartition("/")[2]] += 1
        return begin(caller, address, method)

    cluster.fabric.open = counting
    return calls


@pytest.mark.long
@pytest.mark.parametrize("idle_s", [10.0, 10.4, 10.8])
def test_idle_readers_share_one_probe_and_still_notice_the_failure(idle_s):
    async def test(cluster, client):
        await lead_everything(cluster, client)
        readers = [entered(client.consumer("t", start="latest")) for _ in range(10)]
        reading = asyncio.gather(*map(anext, readers))
        await asyncio.sleep(1)
        calls = counted_calls(cluster, "client")
        await asyncio.sleep(idle_s)
        assert calls.total() < idle_s
        cluster.nodes["n1"].pause()
        async with asyncio.timeout(BOUND_S):
            await new_client(cluster, "writer").producer("t").send(b"v")
            await reading

    in_cluster(test)


def test_a_client_without_open_calls_sends_nothing():
    async def test(cluster, client):
        await client.producer("t").send(b"v")
        calls = counted_calls(cluster, "client")
        await asyncio.sleep(4)
        assert not calls

    in_cluster(test)


@pytest.mark.long
def test_a_slow_leader_keeps_its_calls_its_groups_and_its_locks(monkeypatch):
    respond, moved = rpc.Session._respond, []

    async def slowly(session, response):
        if (session._server.process.name, session._client.name) == ("n1", "client"):
            await asyncio.sleep(1.2)
        await respond(session, response)

    async def test(cluster, client):
        member, producer = client.consumer("t", group="g", auto_commit_s=5), client.producer("t")
        async with member, producer, client.lock("l") as held:
            await producer.send(b"v")
            await anext(member)
            await lead_everything(cluster, client)
            await asyncio.sleep(1)
            monkeypatch.setattr(rpc.Session, "_respond", slowly)
            monkeypatch.setattr(Wait, "move", lambda wait, _: moved.append(wait.partition))
            calls, began_s = counted_calls(cluster, "client"), now_s()
            for _ in range(8):
                await producer.send(b"v")
                await anext(member)
                await member.commit()
            assert held.is_valid
            assert not any(moved)
            assert calls["GetMetadata"] < 3 * (now_s() - began_s)

    in_cluster(test)
