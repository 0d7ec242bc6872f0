"""More calls than a cluster can serve wait in the client, or are refused."""

import asyncio
from collections import Counter
from functools import partial

import pytest

from quorumlog import OutcomeUnknown, Overloaded, Unavailable
from quorumlog._base.runtime.admission import AdmissionControl
from quorumlog.api.log_service import LogService
from quorumlog.api.table_service import TableService
from quorumlog.client.producing import deduplication
from quorumlog.client.routing.call_windows import FOR_NODE, FOR_PARTITION
from quorumlog.client.routing.routes import Routes
from quorumlog.client.transport import TABLES_SERVICE
from quorumlog.eventstore import NewEvent
from quorumlog.protocol._pb import table_pb2
from quorumlog.protocol.table_limits import keeps_leases
from sim.process import Process
from support.call_counts import counted_calls
from support.coordinators import new_client, on_nodes


def now_s():
    return asyncio.get_running_loop().time()


class Bottleneck:
    """Gives calls a cost, which they lack in virtual time. They take turns, as on one core."""

    def __init__(self):
        self.cost_s = 0.0
        self.calls = self.open = self.most_open = 0
        self._core = asyncio.Lock()

    def around(self, handler):
        async def handle(service, request, caller):
            is_renewal = hasattr(request, "commands") and keeps_leases(request.commands)
            is_spared = is_renewal or getattr(request, "table", "") == "other"
            if self.cost_s and not is_spared and getattr(request, "direct", True):
                self.calls += 1
                self.open += 1
                self.most_open = max(self.most_open, self.open)
                try:
                    async with self._core:
                        await asyncio.sleep(self.cost_s)
                finally:
                    self.open -= 1
            return await handler(service, request, caller)

        return handle


@pytest.fixture
def core(monkeypatch):
    core = Bottleneck()
    for service, names in {LogService: "ReadKey Fetch", TableService: "Get List Write"}.items():
        for name in names.split():
            monkeypatch.setattr(service, name, core.around(getattr(service, name)))
    return core


async def outcomes_of(calls):
    results = await asyncio.gather(*calls, return_exceptions=True)
    return Counter(type(each) if isinstance(each, Exception) else "ok" for each in results)


async def table_of(client, name="kv"):
    table = client.table(name)
    await table.put("k", b"v")
    return table


def stop_admitting(monkeypatch):
    monkeypatch.setattr(AdmissionControl, "_has_room", lambda _: False)
    monkeypatch.setattr(AdmissionControl, "_plan_round", lambda _: None)


@on_nodes(3)
async def test_a_burst_takes_as_long_as_its_work(cluster, client, core):
    table = await table_of(client)
    core.cost_s, start_s = 0.01, now_s()
    assert await outcomes_of(table.get_many(["k"]) for _ in range(700)) == {"ok": 700}
    assert core.calls == 700
    assert FOR_PARTITION.initial < core.most_open <= FOR_PARTITION.most
    assert now_s() - start_s < 7.5


@on_nodes(3)
async def test_the_calls_for_many_partitions_share_the_bound_of_their_node(cluster, client, core):
    await client.create_topic("in", partitions=50, assignments=[["n1"]] * 50)
    await outcomes_of(client.fetch("in", each, 0) for each in range(50))
    core.cost_s = 0.01
    assert await outcomes_of(client.fetch("in", each % 50, 0) for each in range(500)) == {"ok": 500}
    assert core.most_open <= FOR_NODE.most


@on_nodes(3)
async def test_the_surplus_is_refused_within_the_timeout_and_not_sent(cluster, client, core):
    table = await table_of(client)
    core.cost_s, start_s = 0.05, now_s()
    outcomes = await outcomes_of(table.get_many(["k"]) for _ in range(2000))
    assert outcomes == {"ok": core.calls, Overloaded: 2000 - core.calls}
    assert core.calls >= 180
    assert now_s() - start_s <= 10


@on_nodes(3)
async def test_a_slow_answer_causes_no_retry(cluster, client, core):
    table = await table_of(client)
    core.cost_s = 8
    await table.put("k", b"w")
    assert core.calls == 1
    request = table_pb2.GetRequest(table="kv", keys=["k"])
    for address in cluster.machines.servers:  # two of them forward the call
        connection = cluster.fabric.client(Process("plain")).connect(address)
        await connection.unary(TABLES_SERVICE + "Get", request, table_pb2.GetResponse, 30)
    assert core.calls == 3


@on_nodes(3)
async def test_loads_with_timeouts_of_their_own_keep_most_of_the_best_rate(
    cluster, client, core, monkeypatch
):
    monkeypatch.setattr("quorumlog.client.keyed_reads.MAX_GROUPED_READS", 4)
    store = client.event_store("e")
    await store.append("s", NewEvent(1, "E"))
    core.cost_s, tasks = 0.1, []
    for _ in range(4000):  # for 10 s, in which 400 can finish
        tasks.append(asyncio.create_task(asyncio.wait_for(store.load("s"), 1)))
        await asyncio.sleep(0.0025)
    assert (await outcomes_of(tasks))["ok"] >= 0.7 * 400


@on_nodes(3)
async def test_a_slow_partition_and_waits_for_a_lock_delay_no_other_call(cluster, client, core):
    slow, other = await table_of(client), await table_of(client, "other")

    async def take_turn():
        async with other.lock("l"):
            pass

    async with other.lock("l"):
        waiters = asyncio.gather(*(take_turn() for _ in range(300)))
        core.cost_s = 1
        burst = asyncio.gather(outcomes_of(slow.get_many(["k"]) for _ in range(500)))
        await asyncio.sleep(2)
        async with asyncio.timeout(0.2):
            await other.get_many(["k"])
            await other.lock("l").holders()
    await asyncio.gather(waiters, burst)


@on_nodes(3)
async def test_a_grant_that_has_waited_is_not_repeated(cluster, client, core):
    table = await table_of(client)
    core.cost_s = 4
    async with table.lock("l", ttl_s=2) as held:
        assert held.remaining_s > 1
    assert core.calls == 1


@on_nodes(3)
async def test_a_node_that_refuses_all_work_keeps_locks_and_members(cluster, client, monkeypatch):
    await client.create_topic("in")
    table, store = await table_of(client), client.event_store("e")
    append = partial(store.append, "s", NewEvent(1, "E"))
    await append()
    async with table.lock("l", ttl_s=1), client.consumer("in", group="g", ttl_s=1):
        await asyncio.sleep(1)
        before = await client.group("g").describe()
        stop_admitting(monkeypatch)
        for write in (partial(table.put, "k", b"w"), partial(store.append, "s", NewEvent(2, "E"))):
            with pytest.raises(Overloaded, match="nothing was written") as raised:
                await write()
            assert not isinstance(raised.value, OutcomeUnknown)
        await client.cluster_status()
        monkeypatch.undo()
        assert (await client.group("g").describe()).members == before.members != ()
    assert (await table.get("k")).value == b"v"
    assert (await store.load("s")).version == 0


@on_nodes(1)
async def test_overload_does_not_deny_the_earlier_batches_of_a_call(cluster, client, monkeypatch):
    append_batch = deduplication._append_batch

    async def append_and_overload(*arguments):
        appended = await append_batch(*arguments)
        stop_admitting(monkeypatch)
        return appended

    await client.create_topic("in")
    monkeypatch.setattr(deduplication, "_append_batch", append_and_overload)
    with pytest.raises(OutcomeUnknown) as raised:
        await client.append_once("in", {str(number): b"" for number in range(501)}, window_s=60)
    assert not isinstance(raised.value, Overloaded)
    assert isinstance(raised.value.__cause__, Overloaded)


@on_nodes(3)
async def test_calls_that_wait_in_an_outage_name_it_and_end_in_time(cluster, client):
    async with new_client(cluster, "hasty", timeout_s=3) as hasty:
        table = await table_of(hasty)
        for node in cluster.nodes.values():
            node.crash(power=False)
        start_s = now_s()
        calls = (table.get_many(["k"]) for _ in range(100))
        assert await outcomes_of(calls) == {Unavailable: 100}
        assert now_s() - start_s < 3.5


@on_nodes(3)
async def test_a_node_that_answers_probes_late_gets_few_questions(
    cluster, client, core, monkeypatch
):
    table, probe, probes = await table_of(client), Routes.probe, []

    async def late_probe(*arguments):
        probes.append(now_s())
        await asyncio.sleep(1)
        return await probe(*arguments)

    monkeypatch.setattr(Routes, "probe", late_probe)
    core.cost_s = 2
    for _ in range(10):
        await table.get("k")
    assert 0 < len(probes) <= 4


@on_nodes(3)
async def test_a_window_of_large_requests_does_not_grow(cluster, client, core):
    table, keys = await table_of(client), [f"{number:1000}" for number in range(600)]
    core.cost_s = 0.02
    assert await outcomes_of(table.get_many(keys) for _ in range(30)) == {"ok": 30}
    assert 1 < core.most_open <= FOR_PARTITION.initial


@on_nodes(3)
async def test_tasks_that_each_open_a_new_store_or_table_share_their_lookups(cluster, client):
    loads = [client.event_store("e").load("s") for _ in range(100)]
    puts = [client.table("kv").put("k", b"v") for _ in range(100)]
    with counted_calls() as calls:
        assert await outcomes_of([*loads, *puts]) == {"ok": 200}
    assert 0 < calls["AdminService.CreateTopic"] + calls["AdminService.DescribeTopic"] < 50
