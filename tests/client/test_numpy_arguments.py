"""Numbers and times of numpy and pandas are accepted wherever Python's are.

Each tour uses one part of the API through a ``Sweep``. A public parameter for a number or a time
that no tour passes fails the test.
"""

import asyncio
import importlib
import inspect
import random
import threading
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any

import msgpack
import numpy
import pandas
import pytest
import sqlalchemy as sql
from eventsourcing.application import Application
from eventsourcing.domain import Aggregate
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import quorumlog
from quorumlog import (
    AsyncClient,
    CheckpointMove,
    Client,
    InvalidArgument,
    QuorumlogError,
)
from quorumlog.discovery import Gossip, GossipConfig
from quorumlog.eventstore import EventTypes, NewEvent, Query
from quorumlog.outbox import AsyncRelay, Outbox, Relay
from quorumlog.projections import AsyncProjectionRunner, Projection, ProjectionRunner, ReadModel
from quorumlog.testing import Cluster, MemoryNode, memory_client
from support.event_classes import data, model
from support.numpy_calls import NUMPY, PANDAS, Flavour, Sweep, numeric_parameters
from support.waiting import wait_for

PAST = datetime(2020, 1, 1, tzinfo=UTC)
FUTURE = datetime(2200, 1, 1, tzinfo=UTC)
SHORT_S = 1 / 128
LONG_S = 60.0


def _values(records: Any) -> list[bytes]:
    return [record.value for record in records]


def _topics(client: Any, name: str) -> None:
    limits = {"retention_ms": 10**12, "retention_bytes": 10**9, "retention_records": 200}
    client.create_topic(name, **limits, segment_bytes=1 << 20, config={"min_compaction_lag_ms": 1})
    client.alter_topic(name, partitions=2, replicas=1, config={"min_compaction_lag_ms": 2})
    client.alter_topic(name, **limits, segment_bytes=1 << 21)
    assert client.describe_topic(name).config.segment_bytes == 1 << 21
    client.alter_cluster(
        replace_failed_after_s=600, metadata_voters=3, keep_deleted_s=0, expire_groups_after_s=0
    )
    sizes = dict.fromkeys(("stored_bytes", "write_bytes_s", "read_bytes_s"), 4096)
    client.set_quota("principal:a", **sizes, partitions=1, groups=2, requests_s=3, connections=4)
    assert len(client.list_clients(limit=1).clients) <= 1
    (leader,) = client.describe_topic(name).partitions[0].replicas
    client.assign_replicas(name, 0, [leader])
    client.transfer_leadership(name, 0, target=leader)
    client.fence(name, 0, 7)
    assert client.fencing_token(name, 0) == 7
    client.append_at(name, 0, 0, [b"a"], fencing_token=7)
    with client.producer(name, fencing_token=7, compression="zstd") as producer:
        producer.send(b"b", partition=0, timestamp=PAST, timeout_s=LONG_S)
        producer.send_many([b"c"], partition=0)
        future = producer.submit(b"d", partition=0, timestamp=-1)
        if not asyncio.isfuture(future):
            assert (future.exception(LONG_S), future.result(LONG_S).offset) == (None, 3)
        producer.submit_many([b"e"], partition=0)
        producer.flush(timeout_s=LONG_S)
    assert [client.offset(name, 0, each) for each in (PAST, 2, FUTURE)] == [0, 2, 5]
    assert client.lost_offsets(name, 0) == []
    assert len(client.fetch(name, 0, 4, max_wait_s=SHORT_S)) == 1
    client.commit_checkpoint(name, "c", {0: 1}, fencing_token=7)
    client.delete_before(name, 0, 1)


def _consumers(client: Any, name: str) -> None:
    for start, end, expected in ((2, 4, b"cd"), (PAST, {0: 2}, b"b"), ({0: 4}, FUTURE, b"e")):
        with client.consumer(name, partitions=[0], start=start, end=end) as consumer:
            assert b"".join(_values(consumer)) == expected
    with client.consumer(name, end=3, partitions=[0], since=PAST, before=FUTURE) as consumer:
        assert _values(consumer) == [b"b", b"c"]
    with client.consumer(
        name, partitions=[0], checkpoint="c", fencing_token=7, auto_commit_s=None
    ) as consumer:
        consumer.pause(partition=0)
        consumer.seek(partition=0, start=3)
        consumer.resume(partition=0)
        assert consumer.position(partition=0) == 3
        consumer.pause(0)
        consumer.seek(0, 4)
        consumer.resume(0)
        assert consumer.position(0) == 4
        assert _values(consumer.getmany(LONG_S, max_records=1)) == [b"e"]
        with pytest.raises(TimeoutError):
            consumer.next_batch(SHORT_S)
    with client.consumer(
        [name],
        start=PAST,
        end=FUTURE,
        since=0,
        before=FUTURE,
        checkpoint="m",
        fencing_token=7,
        auto_commit_s=None,
    ) as consumer:
        consumer.pause(name, 0)
        consumer.seek(name, 0, 4)
        consumer.resume(name, 0)
        assert consumer.position(name, 0) == 4
        assert _values(consumer.getmany(LONG_S)) == [b"e"]
        with pytest.raises(quorumlog.Closed):
            consumer.next_batch(LONG_S)


def _keys(client: Any, name: str) -> None:
    name += "-keyed"
    client.append_once(name, {"id": b"a"}, window_s=LONG_S)
    client.fence(name, 0, 7)
    client.append_keyed(name, [(b"k", b"a")], fencing_token=7)
    client.append_keyed(
        name, [(b"k", b"b")], expected={b"k": 0}, expected_end=2, partition=0, fencing_token=7
    )
    assert _values(client.read_key(name, b"k", start_version=1)) == [b"b"]
    move = CheckpointMove("c", 0, 5)
    client.append_keyed(name, [(b"k", b"c")], checkpoint=move, fencing_token=7)
    client.truncate_key(name, b"k", 1, fencing_token=7)
    name += "-scavenged"
    client.create_topic(name, config={"key_index": True, "cleanup": "scavenge"})
    client.scavenge_topic(name, timeout_s=LONG_S)


def _groups(client: Any, name: str) -> None:
    name += "-jobs"
    client.create_topic(name)
    client.append_at(name, 0, 0, [b"a", b"b"])
    client.create_topic(name + "-each")
    with client.producer(name + "-each") as producer:
        for _ in range(2):  # the second call knows the topic, and takes another path
            producer.produce(b"a", lambda _: None, partition=0, timestamp=PAST)
    with client.consumer([name], group=name + "-g", start=PAST, auto_commit_s=None) as consumer:
        assert _values(consumer.getmany(LONG_S)) == [b"a", b"b"]
        consumer.pause(name, 0)
        consumer.seek(name, 0, 1)
        consumer.resume(name, 0)
        assert consumer.position(name, 0) == 1
        assert _values(consumer.next_batch(LONG_S)) == [b"b"]
        consumer.transaction().append(name, b"c", partition=0, timestamp=PAST).put_in(
            client.table(name + "-table"), "k", b"v", ttl_s=LONG_S
        )
    with client.consumer(
        [name], group=name + "-i", start=1, instance="i", auto_commit_s=5
    ) as consumer:
        assert _values(consumer.getmany(LONG_S)) == [b"b"]
    with client.consumer([name], group=name + "-m", auto_commit_s=LONG_S) as consumer:
        assert len(consumer.getmany(LONG_S, max_records=1)) == 1
    with client.queue(name, name + "-q", start=PAST) as queue:
        queue.get(LONG_S).retry_later(delay_s=0.0)
        queue.get(LONG_S).release(delay_s=LONG_S)
        queue.get(LONG_S).reject("no")
        with pytest.raises(TimeoutError):
            queue.get(SHORT_S)
        is_for_asyncio = isinstance(client.target, AsyncClient)
        stop = asyncio.Event() if is_for_asyncio else threading.Event()
        client.append_at(name, 0, 2, [b"c"])

        async def handle(job: object) -> None:
            stop.set()

        if is_for_asyncio:
            queue.work(handle, timeout_s=LONG_S, stop=stop)
        else:
            queue.work(lambda _: stop.set(), stop=stop)
    group = client.group(name + "-q")
    assert len(list(group.dead_letters(name))) == group.redrive(name, 1) == 1
    for take in (group.redrive, group.discard_dead_letters):
        assert group.skip(name, 0, 0)
        wait_for("the dead letter", lambda: list(group.dead_letters(name)))
        assert take(name, partition=0, offset=0) == 1
    assert group.discard_dead_letters(name, 1) == 0
    for to in (1, PAST):
        client.group(name + "-g").reset(name, to, partitions=[0])


def _handlers(client: Any, name: str) -> None:
    name += "-handled"
    store = client.event_store(name)
    store.append("a", NewEvent(type="e"))
    batches = []

    async def handle(batch: Any) -> None:
        batches.append(batch)

    for open_source in (
        lambda: client.consumer(name, checkpoint="c", follow=False),
        lambda: client.consumer(name, group=name + "-g", auto_commit_s=LONG_S, follow=False),
        lambda: store.subscribe(0),
    ):
        with open_source() as source:
            if isinstance(client.target, AsyncClient):
                source.work(handle, batch_size=2, follow=False, timeout_s=LONG_S)
            else:
                source.work(batches.append, batch_size=2, follow=False)
    assert [len(batch) for batch in batches] == [1, 1, 1]


def _subjects(store: Any) -> None:
    with store:
        store.append("a", NewEvent("secret", "e", subject="7"))
        store.forget(7)
        assert [event.is_erased for event in store.read("a")] == [True]


def _tables(tables: Any, name: str) -> None:
    table = tables.table(name + "-table")
    with table.lease() as lease:
        first = table.put("a", b"1", lease=lease.id, fencing_token=1)
        second = table.put("a", b"2", if_revision=first, ttl_s=LONG_S)
        transaction = table.transaction(fencing_token=2).if_revision("a", second).if_held(lease.id)
        transaction.put("b", b"1", ttl_s=LONG_S).put("c", b"1", lease=lease.id).commit()
        table.transaction().put_in(table, "d", b"1", ttl_s=LONG_S).append(
            "t", b"", partition=0, timestamp=1
        )
        table.delete("a", if_revision=second, fencing_token=2)
        assert [entry.key for entry in table.list(limit=1)] == ["b"]
        with table.watch(start_revision=second) as watch:
            assert watch.poll(LONG_S)[0].value == b"2"
    table.revoke(lease.id)
    for locks in (tables, table):
        with (
            locks.election("e").campaign(timeout_s=LONG_S),
            locks.semaphore("s", 2, timeout_s=LONG_S),
            locks.lock("l", timeout_s=LONG_S),
            pytest.raises(quorumlog.LockBusy),
        ):
            locks.lock("l").acquire_within(SHORT_S)


def _events(store: Any) -> None:
    event = NewEvent(type="e")
    store.append("a", NewEvent(type="e"))
    store.append("a", event, expected=0)
    store.append_batch([("a", NewEvent(type="e"))], expected={"a": 1})
    for read in (lambda start: store.read("a", start), store.read_all):
        assert [len(list(read(start))) for start in (PAST, 1, FUTURE)] == [3, 2, 0]
    assert len(list(store.read("a", since=PAST, before=FUTURE))) == 3
    assert len(list(store.read("a", limit=2))) == 2
    assert len(list(store.read_all(since=0, before=FUTURE))) == 3
    counts = store.aggregates(
        int, lambda count, _: count + 1, version=2, max_attempts=3, snapshot_every=100
    )
    assert [counts.load("a", as_of=each).state for each in (None, 1, FUTURE)] == [3, 2, 3]
    assert counts.execute("a", lambda _: None, expected=2).state == 3
    if hasattr(store.target, "queue"):
        with store.queue(f"q{event.id}", start=1) as queue:
            assert queue.get(LONG_S).value.version == 1
        with store.group_consumer(f"g{event.id}", start=PAST, auto_commit_s=5) as consumer:
            assert consumer.getmany(LONG_S)[0].value.version == 0
    assert store.wait_for(1, timeout_s=LONG_S).id == event.id
    for options in ({}, {"stream": "a"}):
        with store.subscribe(FUTURE, **options) as subscription:
            subscription.next_batch(LONG_S)
            with pytest.raises(TimeoutError):
                subscription.next_batch(SHORT_S)
    store.truncate("a", 1)
    store.delete("a", expected=2)


def _decisions(store: Any) -> None:
    query = Query(["e"], ["t"])
    first = store.append("d", NewEvent(type="e", tags=["t"])).position
    second = store.append("d", NewEvent(type="e", tags=["t"]), unless=query, after=first).position
    store.append_batch([("d", NewEvent(type="e", tags=["t"]))], unless=query, after=second)
    counts = []
    store.decide(query.fold(int, lambda count, _: count + 1), counts.append, max_attempts=1)
    assert counts == [3]


def _log(log: Any) -> None:
    log.append(b"a", key=b"k", expected_end=0, timestamp=PAST)
    assert log.newest(b"k").event_time == PAST
    log.append_batch([b"b"], expected_end=1)
    log.append_keyed([(b"k", b"c")], expected={b"k": 0}, expected_end=2)
    with pytest.raises(quorumlog.WrongExpectedOffset) as caught:
        log.append(b"d", expected_end=1)
    assert type(caught.value.expected) is int
    assert _values(log.read(1, end=2)) == _values(log.read_versioned(1, end=2)) == [b"b"]
    assert _values(log.read(2, since=0, before=FUTURE)) == [b"c"]
    assert _values(log.read_key(b"k", 1)) == [b"c"]
    assert [log.offset_for_time(each) for each in (0, PAST, FUTURE)] == [0, 0, 3]
    assert log.version_at(b"k", 1) == 1
    assert _values(log._open_reader(2).read(wait=False)) == [b"c"]
    with pytest.raises(TimeoutError):
        log._open_reader(FUTURE).read(wait=True, timeout_s=SHORT_S)
    log.truncate_key(b"k", 1)
    log.delete_before(1)


def _clients(sweep: Sweep, directory: Path) -> None:
    with sweep(MemoryNode)(max_record_bytes=1 << 20).target as node:
        with sweep(Client)(node.address) as client:
            client.create_topic("configured", config=sweep(quorumlog.TopicConfig)())
        for cls in (Client, AsyncClient):
            with sweep(cls)(node.address, metrics=sweep(quorumlog.ClientMetrics)()) as client:
                name = cls.__name__.lower()
                client.create_topic(name + "-keyed", config={"key_index": True})
                for tour in (_topics, _consumers, _keys, _groups, _handlers):
                    tour(client, name)
                _tables(client, name + "-2")
                _events(client.event_store(name + "-events", fencing_token=1))
                _decisions(client.event_store(name + "-decisions"))
                _subjects(
                    client.event_store(name + "-people", subject_keys=directory / f"{name}.keys")
                )
                _outbox(sweep, client, directory / f"{name}.db")
                permissions = sweep(client.target.permissions)
                permissions.create_token(name, ttl_s=60)
                assert not sweep(permissions.describe().tokens[0].is_expired)(1)
        for connect in (quorumlog.connect, quorumlog.connect_async):
            with sweep(connect)(f"quorumlog://{node.address}") as client:
                assert client.list_topics()


def _outbox(sweep: Sweep, client: Any, path: Path) -> None:
    engine = sql.create_engine(f"sqlite:///{path}")
    outbox = Outbox(sql.MetaData())
    outbox.table.create(engine)
    with engine.begin() as database:
        rows = [
            {"id": number, "topic": "t", "error": "no", "is_refused": True} for number in (1, 2, 3)
        ]
        database.execute(outbox.table.insert(), rows)
        sweep(outbox.retry)(database, [1])
        sweep(outbox.discard)(database, [2])
        assert [row.id for row in sweep(outbox.failed)(database)] == [3]
        sweep(outbox.add)(database, "timed", b"a", timestamp=PAST)
    async_engine = create_async_engine(f"sqlite+aiosqlite:///{path}", poolclass=sql.NullPool)
    session = AsyncSession(async_engine)
    sweep(outbox.add_async)(session, "timed", b"b", timestamp=1)
    sweep.runner.run(session.commit())
    with engine.begin() as database:
        timed = outbox.table.c.topic == "timed"
        stored = database.scalars(sql.select(outbox.table.c.record_headers).where(timed))
        times = {msgpack.unpackb(headers)["quorumlog-event-time-ms"] for headers in stored}
        assert times == {b"%d" % (PAST.timestamp() * 1000), b"1"}
        database.execute(outbox.table.delete().where(timed))
    relay = AsyncRelay if isinstance(client.target, AsyncClient) else Relay
    with sweep(relay)(outbox, engine, client):
        pass
    engine.dispose()


def _embedded(sweep: Sweep, directory: Path) -> None:
    settings = {
        "retention": sweep(quorumlog.Retention)(age_s=1e6, bytes=10**9, records=100).target,
        "compaction": sweep(quorumlog.Compaction)(max_lag_s=1e6).target,
        "scrub_bytes_s": 1 << 20,
        "compression": "zstd",
        "key_index": True,
    }
    with sweep(quorumlog.open)(directory / "log", **settings) as log:
        _log(log)
        with sweep(quorumlog.follow)(directory / "log") as follower:
            assert _values(follower.read(1, end=2, since=PAST, before=FUTURE)) == [b"b"]
            assert follower.offset_for_time(FUTURE) == 3
    with sweep(quorumlog.open_async)(None, **settings, segment_bytes=1 << 20) as log:
        _log(log)
    limits = dict.fromkeys(("retention_ms", "retention_bytes", "retention_records"), 10**6)
    sweep(quorumlog.open)(None, **limits).close()
    for open_tables in (quorumlog.open_tables, quorumlog.open_tables_async):
        with sweep(open_tables)(None) as tables:
            _tables(tables, "t")
    for open_store in (quorumlog.open_event_store, quorumlog.open_event_store_async):
        with sweep(open_store)(None, segment_bytes=1 << 20) as store:
            _events(store)
            _decisions(store)
            store.append("old", sweep(NewEvent)(type="e", timestamp=PAST))
            assert store.load("old").events[0].event_time == PAST
            _projections(sweep, store, directory / f"{open_store.__name__}.db")


def _projections(sweep: Sweep, store: Any, path: Path) -> None:
    projection = sweep(Projection)("p", version=2).target

    @projection.on("bad")
    def fail(event: object, database: object) -> None:
        raise ValueError

    position = store.append("b", NewEvent(type="bad")).position
    is_for_asyncio = isinstance(store.target, quorumlog.AsyncEventStore)
    cls = AsyncProjectionRunner if is_for_asyncio else ProjectionRunner
    with sweep(cls)(
        projection, store, path, attempts=1, set_aside=True, timeout_s=LONG_S
    ) as runner:
        runner.wait_for(position, timeout_s=LONG_S)
        with pytest.raises(TimeoutError):
            runner.wait_for(position + 1, timeout_s=SHORT_S)
        if not is_for_asyncio:
            runner.wait_for_async(position, timeout_s=LONG_S)
    with sweep(ReadModel)(projection, path) as read_model:
        read_model.delete_failed(position)
        read_model.drop_version(2)
        assert read_model.versions() == []


class _Machine:
    def apply(self, command: quorumlog.Command) -> bytes:
        return command.body

    def snapshot(self) -> bytes:
        return b""

    def restore(self, snapshot: bytes) -> None:
        pass


def _state_machines(sweep: Sweep, directory: Path) -> None:
    config = sweep(quorumlog.ReplicatedConfig)(0.125, 1 / 32, stream_port=0)
    peers = {"a": "127.0.0.1:0"}
    with sweep(quorumlog.Replicated)(
        _Machine(), node="a", peers=peers, data_dir=directory / "group", config=config
    ) as group:
        group.wait_ready(LONG_S)
        for each in (group, sweep(quorumlog.InMemoryGroup)(_Machine())):
            assert each.propose(b"a") == b"a"
            each.read()
        for change in (group.admit, group.remove, group.transfer):
            with pytest.raises(QuorumlogError, match=r"\bb\b"):
                change("b")


def _nodes(sweep: Sweep, directory: Path) -> None:
    config = sweep(quorumlog.NodeConfig)(
        data_dir=directory / "node",
        memory_bytes=2**30,
        listen="127.0.0.1:0",
        gossip="127.0.0.1:0",
        bootstrap_expect=1,
        workers=1,
        stream_port=0,
        election_timeout_ms=50,
        heartbeat_ms=10,
        disk_reserve_bytes=0,
    )
    with sweep(quorumlog.Node)(config) as node:
        node.wait_ready(LONG_S)
    address = ("127.0.0.1", 0)
    sweep(Gossip.start)(
        name="a",
        bind=address,
        advertise=address,
        tags={},
        config=sweep(GossipConfig)(),
        rng=random.Random(0),
    ).close()
    with sweep(Cluster)(1) as cluster:
        with cluster.client() as client:
            client.create_topic("t")
        node = cluster.leader_of("t")
        node.restart()
        node.wait_ready()
        node.stop()
        assert node.last_output(lines=1).count("\n") <= 1


def _recorders(sweep: Sweep, directory: Path) -> None:
    application: Any = Application(
        env={"PERSISTENCE_MODULE": "quorumlog.eventsourcing", "QUORUMLOG_PATH": ":memory:"}
    )
    aggregate = Aggregate()
    aggregate.trigger_event(Aggregate.Event)
    application.save(aggregate)
    recorder = sweep(application.recorder)
    assert len(recorder.select_events(aggregate.id, gt=1, lte=2, limit=1)) == 1
    assert [each.id for each in recorder.select_notifications(1, 5, stop=1)] == [1]
    with recorder.subscribe(gt=1) as subscription:
        assert next(iter(subscription)).id == 2
    application.close()


def _functions(sweep: Sweep, directory: Path) -> None:
    assert sweep(quorumlog.deliver_after)(200) == quorumlog.deliver_after(200)
    assert sweep(quorumlog.deliver_at)(FUTURE) == quorumlog.deliver_at(FUTURE)
    assert sweep(quorumlog.partition_of_key)(b"k", 7) == quorumlog.partition_of_key(b"k", 7)
    sweep(quorumlog.RecordData)(b"", timestamp=PAST)
    for missing in (pandas.NaT, numpy.datetime64("NaT", "ns")):
        with pytest.raises(InvalidArgument, match="must be a datetime or"):
            quorumlog.RecordData(b"", timestamp=missing)
    old, types = EventTypes(), sweep(EventTypes)()
    types.add(dict, "a", version=2)
    types.event("b")(type(data(int, 1)))
    types.upgrade("a", 1)(lambda plain: [plain])
    assert types.target._decode(old._encode("a", 1)) == [1]


_TOURS = (_clients, _embedded, _state_machines, _nodes, _recorders, _functions)
_MODULES = ("", ".coordination", ".discovery", ".eventstore", ".outbox", ".projections", ".testing")

_RESULTS = """Aggregate AsyncConsumer AsyncElection AsyncHeldLock AsyncJob AsyncLeadership
AsyncLease AsyncLock AsyncLog AsyncPermissions AsyncSubmittedRun AsyncTransaction BalanceInfo
Change ClientsInfo ClosedReplicaInfo ClusterInfo ClusterSettings Command CompactionReport
ConnectedClient ConsumedBatch Consumer CopiedLog Entry Finding Gossip GroupInfo GroupMember
GroupPartition Identity Job LeftOut Listing LoadedQuery LogFollower MaintenanceReport Member
MoveInfo NodeBackup NodeInfo OffsetRange OpenTransactionInfo PartitionInfo Permissions Progress
QuotaInfo RatesInfo RecordMetadata RecoveryReport ReplacementInfo ReplicaInfo RestoreInfo
RestoredNode RunMetadata SendSummary StopInfo StuckRecord SubmittedRun Token TopicInfo Totals
Transaction"""
"""Programs get instances of these classes, and do not create them."""
_INTERNAL = """EncodedRecords.add KeyRing.random_bytes MachineGroup.propose MachineGroup.read
Resolver.addresses"""
"""Methods that quorumlog calls, and those of protocols."""


def _public_parameters(returned: set[type]) -> set[str]:
    modules = [importlib.import_module("quorumlog" + name) for name in _MODULES]
    exported = [getattr(module, name) for module in modules for name in module.__all__]
    classes = {each for each in exported if inspect.isclass(each)} | returned
    functions = [each for each in exported if callable(each)] + [
        member
        for cls in classes
        for name, member in inspect.getmembers(cls, inspect.isroutine)
        if callable(member) and not name.startswith("_")
    ]
    return {
        f"{function.__qualname__}({name})"
        for function in functions
        if not (inspect.isclass(function) and issubclass(function, BaseException | tuple))
        for name in numeric_parameters(function)
        if function.__qualname__ not in f"{_RESULTS} {_INTERNAL}".split()
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    "flavour",
    [pytest.param(NUMPY, id="numpy"), pytest.param(PANDAS, id="pandas", marks=pytest.mark.slow)],
)
def test_every_public_parameter_takes_them(flavour: Flavour, tmp_path: Path) -> None:
    with asyncio.Runner() as runner:
        sweep = Sweep(flavour, runner)
        for tour in _TOURS:
            tour(sweep, tmp_path)
    assert sorted(_public_parameters(sweep.classes) - sweep.converted) == []


_NOON = datetime(2026, 1, 2, 12, 0, 0, 5, tzinfo=UTC)
_DATA = [
    (int, numpy.int64(2**62), 2**62),
    (int, numpy.uint8(200), 200),
    (float, numpy.float64(0.1), 0.1),
    (float, numpy.float32(0.1), 0.10000000149011612),
    (float, numpy.int32(3), 3.0),
    (bool, numpy.True_, True),
    (str, numpy.str_("a"), "a"),
]
_TIMES = [
    (datetime, pandas.Timestamp(_NOON), _NOON),
    (datetime, pandas.Timestamp(_NOON).to_datetime64(), _NOON.replace(tzinfo=None)),
    (datetime, numpy.datetime64("2026-01-02T00:00", "ns"), datetime.fromisoformat("2026-01-02")),
    (date, numpy.datetime64("2026-01-02"), date(2026, 1, 2)),
]


def _read_back(event: Any, codec: str = "json") -> Any:
    types = EventTypes(codec=codec)
    types.add(type(event), "e")
    return types._decode(types._encode("e", event))


@pytest.mark.parametrize("codec", ["json", "msgpack"])
def test_in_the_data_of_events_they_are_read_back_as_those_of_python(codec: str) -> None:
    for annotation, given, expected in _DATA + _TIMES:
        assert repr(_read_back(data(annotation, given), codec).x) == repr(expected)
    for _, given, expected in _DATA:
        for event in (data(Any, [given]), model(Any, [given])):
            assert _read_back(event, codec).x == [expected]
        assert _read_back({"x": given}, codec) == {"x": expected}
    assert _read_back(model(datetime, pandas.Timestamp(_NOON)), codec).x == _NOON


def test_a_row_of_a_data_frame_is_a_value_in_json() -> None:
    frame = pandas.DataFrame({"count": [1], "ratio": numpy.float32([0.5]), "is_paid": [True]})
    row = {name: frame[name].iloc[0] for name in frame}
    assert quorumlog.JSON.encode(row) == b'{"count":1,"ratio":0.5,"is_paid":true}'


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (datetime, pandas.Timestamp(_NOON) + pandas.Timedelta(1, "ns")),
        (datetime, numpy.datetime64(1, "ns")),
        (datetime, pandas.NaT),
        (datetime, numpy.datetime64("NaT", "ns")),
        (int, numpy.timedelta64(5, "ns")),
        (int, numpy.float64(1.5)),
        (int, numpy.True_),
        (int, pandas.NA),
        (float, numpy.float32("nan")),
        (float, numpy.int64(2**53 + 1)),
        (float, numpy.array([1.0])),
    ],
    ids=repr,
)
def test_a_value_that_the_type_of_its_field_cannot_hold_is_refused(
    annotation: Any, value: Any
) -> None:
    with pytest.raises(InvalidArgument):
        _read_back(data(annotation, value))


@pytest.mark.parametrize(
    "value",
    [
        numpy.timedelta64(5, "ns"),
        pandas.Timedelta(5, "s"),
        pandas.NA,
        pandas.NaT,
        numpy.datetime64("NaT", "ns"),
        numpy.array([1, 2]),
    ],
    ids=repr,
)
def test_what_is_neither_a_number_nor_a_time_is_an_invalid_argument(value: Any) -> None:
    with memory_client() as client, quorumlog.open(None, key_index=True) as log:
        for call in (
            quorumlog.deliver_after,
            quorumlog.deliver_at,
            log.offset_for_time,
            log._open_reader,
            lambda start: client.queue("t", "g", start=start),
            lambda ttl_s: client.lock("l", ttl_s=ttl_s),
            lambda timeout_s: client.producer("t", delivery_timeout_s=timeout_s),
        ):
            with pytest.raises(InvalidArgument):
                call(value)
