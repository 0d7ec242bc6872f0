"""A write reports a definite failure only if none of its attempts has taken effect, or can."""

import asyncio
import socket
from functools import partial
from uuid import uuid4

import pytest

import quorumlog
from quorumlog import (
    ABSENT,
    AssignmentLost,
    ComparisonFailed,
    ConditionFailed,
    LockBusy,
    NotLeader,
    OutcomeUnknown,
    RecordData,
    StaleFencingToken,
    TableFull,
    TopicExists,
    Unavailable,
    WrongExpectedOffset,
    WrongExpectedVersion,
)
from quorumlog._shared.tables import state
from quorumlog._shared.tables.replica import TableReplica
from quorumlog.client.transport import TABLES_SERVICE
from quorumlog.eventstore import NewEvent
from quorumlog.protocol import table_limits as limits
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.doubt import EPOCH_AGE_S
from quorumlog.protocol.leader_epochs import LeaderEpochs
from quorumlog.protocol.names import QUEUE_TABLE
from quorumlog.server.cleaning.local_compaction import LocalCompactionReconciler
from quorumlog.server.partition.leader import LedPartition
from sim.process import Process
from sim.rpc import Session
from support.coordinators import in_cluster, new_client, on_nodes
from support.lossy_calls import LossyCalls
from support.moving_cluster import RECORDS, TOPIC
from support.waiting import until

COMPACTING = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 300}


def leader_of(cluster, topic):
    return cluster.leader(cluster.metadata.partition(topic, 0).group)


def other_than(cluster, node):
    return next(each for each in cluster.nodes.values() if each is not node)


async def lead(cluster, client, topic, node):
    await client.transfer_leadership(topic, 0, node.node_id)
    await cluster.until(lambda: leader_of(cluster, topic) is node)


class Slot:
    """A key of a table that only one writer gets."""

    METHOD, REFUSAL = "Write", ComparisonFailed

    def __init__(self, client):
        self._table = client.table("slots")

    async def take(self, value):
        await self._table.put("slot", value.encode(), if_absent=True)

    async def free(self):
        await self._table.delete("slot")

    async def values(self):
        return [each.value.decode() for each in await self._table.list()]


class Stream:
    """The same as a stream of an event store."""

    METHOD, REFUSAL = "AppendKeyed", WrongExpectedVersion

    def __init__(self, client):
        self._store = client.event_store("slots")

    async def take(self, value):
        await self._store.append("slot", NewEvent(value, "taken"), expected=ABSENT)

    async def free(self):
        await self._store.delete("slot")

    async def values(self):
        return [each.data for each in await self._store.load("slot")]


# -- refusals are final --------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("kind", [Slot, Stream])
@pytest.mark.parametrize("moves", [False, True], ids=["same leader", "other leader"])
def test_a_refused_write_is_not_stored_when_its_first_attempt_arrives(kind, moves):
    async def test(cluster, client):
        slot, calls = kind(client), LossyCalls(client)
        await slot.take("first")
        first = leader_of(cluster, "slots")
        move = partial(lead, cluster, client, "slots", other_than(cluster, first))
        calls.delay_request(kind.METHOD, move if moves else None)
        with pytest.raises(kind.REFUSAL):
            await slot.take("late")
        await lead(cluster, client, "slots", first)
        await slot.free()
        await calls.deliver()
        assert await slot.values() == []

    in_cluster(test)


@pytest.mark.parametrize("kind", [Slot, Stream])
@pytest.mark.parametrize("arrives", [False, True], ids=["delayed", "unanswered"])
def test_a_refusal_keeps_its_type_if_the_repetition_is_lost_too(kind, arrives):
    async def test(cluster, client):
        async def lose_the_next():
            (calls.lose_response if arrives else calls.delay_request)(kind.METHOD)

        slot, calls = kind(client), LossyCalls(client)
        await slot.take("first")
        calls.delay_request(kind.METHOD, lose_the_next)
        with pytest.raises(kind.REFUSAL):
            await slot.take("late")
        await slot.free()
        await calls.deliver()
        assert await slot.values() == []

    in_cluster(test, 1)


@pytest.mark.parametrize("kind", [Slot, Stream])
def test_a_conflict_takes_one_attempt_unless_the_client_has_paused(kind):
    async def test(cluster, client):
        slot, calls = kind(client), LossyCalls(client)
        await slot.take("first")
        for pause_s, attempts in ((0, 1), (EPOCH_AGE_S + 1, 2), (0, 1)):
            await asyncio.sleep(pause_s)
            calls.methods.clear()
            with pytest.raises(kind.REFUSAL):
                await slot.take("second")
            assert calls.methods.count(kind.METHOD) == attempts

    in_cluster(test, 1)


@pytest.mark.parametrize("kind", [Slot, Stream])
def test_concurrent_writers_get_one_success_and_true_refusals_when_the_leader_fails(kind):
    async def test(cluster, client):
        slot = kind(client)
        await slot.take("first")
        await slot.free()
        cluster.crash(leader_of(cluster, "slots"))
        takes = (slot.take(str(number)) for number in range(8))
        outcomes = await asyncio.gather(*takes, return_exceptions=True)
        assert await slot.values() == [str(outcomes.index(None))]
        assert sum(isinstance(each, kind.REFUSAL) for each in outcomes) == 7

    in_cluster(test)


@on_nodes(3)
async def test_a_busy_lock_is_not_taken_by_a_late_attempt(cluster, client):
    table, calls = client.table("locks"), LossyCalls(client)
    held = await table.lock("l", ttl_s=60).acquire_within(0)
    first = leader_of(cluster, "locks")
    calls.delay_request("Write", lambda: lead(cluster, client, "locks", other_than(cluster, first)))
    with pytest.raises(LockBusy):
        await table.lock("l", ttl_s=60).acquire_within(0)
    await lead(cluster, client, "locks", first)
    await held.release()
    await calls.deliver()
    assert not (await table._port.read_lock(pb.ReadLockRequest(lock="l"))).holders


@on_nodes(1)
async def test_a_write_that_a_full_table_has_refused_is_not_stored_later(cluster, client):
    table, calls = client.table("t1"), LossyCalls(client)
    await table.put("first", b"")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "MAX_TABLE_BYTES", 1)
        calls.delay_request("Write")
        with pytest.raises(TableFull):
            await table.put("late", b"")
    await calls.deliver()
    assert await table.get("late") is None


@on_nodes(1)
async def test_an_attempt_that_waits_at_the_leader_ends_with_its_epoch(cluster, client):
    async def slow_lead(replica):
        if not proceed.is_set() and not waits.is_set():
            waits.set()
            await proceed.wait()
        await real_lead(replica)

    async def let_it_arrive():
        arrivals.append(asyncio.ensure_future(calls.deliver()))
        await waits.wait()

    table, calls, real_lead = client.table("t1"), LossyCalls(client), TableReplica.lead
    waits, proceed, arrivals = asyncio.Event(), asyncio.Event(), []
    await table.put("first", b"")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TableReplica, "lead", slow_lead)
        patch.setattr(limits, "MAX_TABLE_BYTES", 1)
        calls.delay_request("Write", let_it_arrive)
        with pytest.raises(TableFull):
            await table.put("late", b"")
    proceed.set()
    await arrivals[0]
    assert await table.get("late") is None


@pytest.mark.long
@on_nodes(3)
async def test_a_write_stays_at_its_leader_if_another_client_ends_the_epoch(cluster, client):
    async def slow_lead(replica):
        patch.undo()
        await other.table("t1").put("other", b"")
        await replica.lead()

    table = client.table("t1")
    await table.put("first", b"")
    async with new_client(cluster, "other") as other:
        await other.table("t1").put("other", b"")
        LossyCalls(other).lose_response("Write")
        calls = LossyCalls(client)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(TableReplica, "lead", slow_lead)
            await table.put("second", b"")
    assert calls.methods == ["Write", "Write"]


@pytest.mark.parametrize("kind", [Slot, Stream])
def test_lost_attempts_of_one_client_cost_another_no_attempt(kind):
    async def test(cluster, client):
        slot, calls = kind(client), LossyCalls(client)
        await slot.take("first")
        async with new_client(cluster, "other") as other:
            await kind(other).free()
            LossyCalls(other).lose_response(kind.METHOD)
            await kind(other).take("other")
        calls.methods.clear()
        await slot.free()
        assert calls.methods.count(kind.METHOD) == 1

    in_cluster(test, 1)


def test_an_ended_epoch_does_not_return_when_the_leader_forgets_its_caller():
    epochs, seen = LeaderEpochs(), {caller: [] for caller in (0, 1, 2)}
    for caller in [1] * 5 + [*range(2, 1000), 1, 1]:
        before = epochs.current(7, caller)
        epochs.end(caller)
        assert epochs.current(7, caller) == before + 1
        for each, numbers in seen.items():
            numbers.append(epochs.current(7, each))
    assert all(numbers == sorted(numbers) for numbers in seen.values())


@on_nodes(1)
async def test_a_node_does_not_deny_a_write_whose_shared_batch_was_cancelled(cluster, client):
    async def slow_commit(replica):
        await asyncio.Event().wait()

    async def deposed(replica):
        raise NotLeader

    def put(key):
        command = pb.Command(request_id=key.encode() * 16)
        command.transaction.changes.add(key=key, value=b"")
        request = pb.WriteRequest(table="t1", direct=True, commands=[command])
        method = TABLES_SERVICE + "Write"
        return asyncio.create_task(
            client._nodes.call_once(address, method, request, pb.WriteResponse, 5)
        )

    await client.table("t1").put("first", b"")
    address, puts = client._routes.known_leader("t1", 0), []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TableReplica, "committed", slow_commit)
        for key in "abc":  # the last two share a batch, which the task of the second one appends
            puts.append(put(key))
            await asyncio.sleep(0.005)
        await asyncio.sleep(0.1)
        patch.setattr(TableReplica, "lead", deposed)
        puts[0].cancel()
        puts[1].cancel()
        with pytest.raises(OutcomeUnknown):
            await puts[2]
    assert await client.table("t1").get("c") is not None


@on_nodes(3)
async def test_a_write_pauses_between_its_attempts_during_an_election(cluster, client):
    table = client.table("t1")
    await table.put("first", b"")
    calls, start_s = LossyCalls(client), cluster.loop.time()
    cluster.crash(leader_of(cluster, "t1"))
    await table.put("second", b"")
    assert calls.methods.count("Write") < 50 * (cluster.loop.time() - start_s)


@on_nodes(1)
async def test_a_revocation_whose_response_is_lost_reports_that_the_lease_existed(cluster, client):
    table, calls = client.table("t1"), LossyCalls(client)
    lease = await table.lease(60)
    calls.lose_response("Write")
    assert await table.revoke(lease)


@on_nodes(3)
async def test_a_write_that_a_node_forwards_is_not_stored_after_its_refusal(cluster, client):
    def send(session, message):
        if not session._method.endswith("/Write") or session._client is not relay.process or late:
            return real_send(session, message)
        late.append(
            partial(
                cluster.fabric.send_late, relay.process, session._server, session._method, message
            )
        )
        session.break_off("the request is delayed")
        return None

    async def forward(command):
        request = pb.WriteRequest(table="slots", commands=[command])
        response = await connection.unary(TABLES_SERVICE + "Write", request, pb.WriteResponse, 20)
        return response.results[0]

    slot, late, real_send = Slot(client), [], Session.send
    await slot.take("first")
    relay = other_than(cluster, leader_of(cluster, "slots"))
    address = cluster.machines.addresses[relay.node_id]
    connection = cluster.fabric.client(Process("go")).connect(address)
    put = pb.Command(transaction=pb.Transaction(changes=[pb.Change(key="late", value=b"late")]))
    await forward(pb.Command(transaction=pb.Transaction()))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Session, "send", send)
        patch.setattr(limits, "MAX_TABLE_BYTES", 1)
        assert (await forward(put)).error.reason == TableFull.reason
    late[0]()
    await asyncio.sleep(1)
    assert await slot.values() == ["first"]


@on_nodes(1)
async def test_an_append_that_the_program_repeats_is_not_stored_after_its_refusal(cluster, client):
    async with new_client(cluster, "impatient", timeout_s=1) as impatient:
        store, calls = impatient.event_store("names"), LossyCalls(impatient)
        await store.append("ada", NewEvent("first", "claimed"))
        event = NewEvent("late", "claimed")
        calls.delay_request("AppendKeyed")
        calls.is_down = True
        with pytest.raises(OutcomeUnknown):
            await store.append("ada", event, expected=ABSENT)
        calls.is_down = False
        with pytest.raises(WrongExpectedVersion):
            await store.append("ada", event, expected=ABSENT)
        await store.delete("ada")
        await calls.deliver()
        assert not list(await store.load("ada"))


@on_nodes(1)
async def test_a_cancelled_commit_that_shares_a_call_is_decided_before_its_repetition(
    cluster, client
):
    async def cancel_and_repeat():
        commits[2].cancel()
        await asyncio.wait([commits[2]])
        commits[2] = asyncio.ensure_future(mine.commit())
        await asyncio.sleep(0.5)
        await table.delete("slot")

    table, calls = client.table("t1"), LossyCalls(client)
    await table.put("slot", b"first")
    mine = table.transaction().if_absent("slot").put("slot", b"mine")
    writes = (table.put("a", b""), table.put("b", b""), mine.commit())
    commits = [asyncio.ensure_future(each) for each in writes]
    await asyncio.sleep(0)
    calls.delay_request("Write", cancel_and_repeat)
    await commits[1]
    assert (await commits[2]).revision == (await table.get("slot")).revision


# -- other definite errors -----------------------------------------------------------------------

FENCED_WRITES = {
    "SetFencedCheckpoint": lambda c: c.commit_checkpoint(TOPIC, "c", {0: 1}, fencing_token=1),
    "Fence": lambda c: c.fence(TOPIC, 0, 1),
    "TruncateKey": lambda c: c.truncate_key(TOPIC, b"k", 1, fencing_token=1),
}


@pytest.mark.parametrize("method", FENCED_WRITES)
def test_a_write_that_is_fenced_after_it_took_effect_has_an_unknown_outcome(method):
    async def test(cluster, client):
        await client.alter_topic(TOPIC, config={"key_index": True})
        await client.append_keyed(TOPIC, [RecordData(b"1", b"k"), RecordData(b"2", b"k")])
        LossyCalls(client).lose_response(method, lambda: client.fence(TOPIC, 0, 2))
        with pytest.raises(OutcomeUnknown) as raised:
            await FENCED_WRITES[method](client)
        assert isinstance(raised.value.__cause__, StaleFencingToken)
        with pytest.raises(StaleFencingToken):
            await FENCED_WRITES[method](client)

    in_cluster(test, 1)


@on_nodes(1)
async def test_a_wrong_offset_stays_definite_after_a_lost_attempt(cluster, client):
    LossyCalls(client).delay_request("ProduceAt")
    with pytest.raises(WrongExpectedOffset):
        await client.append_at(TOPIC, 0, RECORDS - 1, [b"late"])


@on_nodes(1)
async def test_records_without_an_id_are_not_refused_because_of_their_own_attempt(cluster, client):
    await client.create_topic("keyed", config={"key_index": True})
    await client.append_keyed("keyed", [b"first"])
    calls, move = LossyCalls(client), quorumlog.CheckpointMove("c", 0, 1)
    calls.lose_response("AppendKeyed")
    with pytest.raises(OutcomeUnknown):
        await client.append_keyed("keyed", [b"second"], checkpoint=move)
    with pytest.raises(ConditionFailed):
        await client.append_keyed("keyed", [b"second"], checkpoint=move)


@on_nodes(1)
async def test_records_without_a_key_are_not_appended_again_after_a_lost_response(cluster, client):
    await client.create_topic("keyed", config={"key_index": True})
    await client.append_keyed("keyed", [b"first"])
    LossyCalls(client).lose_response("AppendKeyed")
    with pytest.raises(OutcomeUnknown, match="give a record a key"):
        await client.append_keyed("keyed", [b"second"])
    assert await client.offset("keyed", 0, "latest") == 2


@on_nodes(1)
async def test_a_commit_is_not_repeated_in_a_new_table_of_the_same_name(cluster, client):
    async def recreate():
        await client.delete_topic("t1")
        await client.table("t1").put("other", b"")

    await client.table("t1").put("first", b"")
    LossyCalls(client).lose_response("Write", recreate)
    with pytest.raises(OutcomeUnknown):
        await client.table("t1").transaction().put("a", b"").append(TOPIC, b"once").commit()
    assert await client.offset(TOPIC, 0, "latest") == RECORDS + 1


@on_nodes(1)
async def test_a_full_disk_is_reported_only_to_the_appends_of_a_group_that_it_refused(
    cluster, client
):
    def append(led, draft, **options):
        if b"large" in bytes(draft.body):
            raise quorumlog.DiskFull("no space")
        return real_append(led, draft, **options)

    await client.create_topic("keyed", config={"key_index": True})
    await client.append_keyed("keyed", [RecordData(b"first", b"k")])
    real_append = LedPartition.append
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LedPartition, "append", append)
        values = (b"alone", b"small", b"large")
        appends = (client.append_keyed("keyed", [RecordData(each, each)]) for each in values)
        _, small, large = await asyncio.gather(*appends, return_exceptions=True)
    assert small.offset == 2
    assert isinstance(large, quorumlog.DiskFull)


@on_nodes(1)
async def test_append_once_does_not_deny_the_batches_before_a_refused_one(cluster, client):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "MAX_TABLE_BYTES", 1)
        records = {str(number): b"" for number in range(501)}
        with pytest.raises(OutcomeUnknown):
            await client.append_once(TOPIC, records, window_s=60)
        with pytest.raises(TableFull):
            await client.append_once(TOPIC, records, window_s=60)


@on_nodes(1)
async def test_administrative_calls_do_not_deny_an_attempt_without_a_result(cluster, client):
    async with new_client(cluster, "impatient", timeout_s=1) as impatient:
        calls = LossyCalls(impatient)
        calls.delay_request("CreateTopic")
        with pytest.raises(TopicExists) as raised:
            await impatient.create_topic(TOPIC, partitions=2)
        assert isinstance(raised.value.__cause__, OutcomeUnknown)
        calls.is_down = True
        for method, call in {
            "CreateTopic": partial(impatient.create_topic, "new"),
            "AlterTopic": partial(impatient.alter_topic, TOPIC, 2),
            "DeleteBefore": partial(impatient.delete_before, TOPIC, 0, 1),
            "AlterCluster": partial(impatient.alter_cluster, metadata_voters=3),
            "ForgetCheckpoint": partial(impatient.forget_checkpoint, TOPIC, "c"),
            "DeleteTopic": partial(impatient.delete_topic, "new"),
        }.items():
            calls.lose_response(method)
            with pytest.raises(OutcomeUnknown):
                await call()


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_job_that_was_accepted_before_its_lease_ended_is_not_reported_as_only_lost(is_stored):
    async def test(cluster, client):
        async with client.queue(TOPIC, group="g", ttl_s=60) as queue:
            job = await anext(queue)
            revoke = partial(client.table(QUEUE_TABLE + "g").revoke, job._session.lease.id)
            if is_stored:
                LossyCalls(client).lose_response("Settle", revoke)
            else:
                await revoke()
            with pytest.raises(AssignmentLost) as raised:
                await job.accept()
            assert isinstance(raised.value.__cause__, OutcomeUnknown) == is_stored

    in_cluster(test, 1)


def test_a_write_that_got_no_connection_has_a_known_outcome():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        with (
            quorumlog.Client(address, connect_timeout_s=0.05) as client,
            pytest.raises(Unavailable),
        ):
            client.create_topic("t")


# -- repetitions after the leader has lost the id ------------------------------------------------


async def compact_and_move(cluster, client):
    async def is_compacted():
        return len([each async for each in table.history("last")]) == 1

    table, target = client.table("state"), other_than(cluster, leader_of(cluster, "state"))
    await table.put("last", b"2")
    await until(is_compacted)
    await client.assign_replicas("state", 0, [target.node_id])
    await cluster.until(lambda: leader_of(cluster, "state") is target)


@pytest.mark.long
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_commit_that_is_repeated_after_compaction_and_a_move_takes_effect_once(is_lost):
    async def test(cluster, client):
        await client.create_topic("state", replicas=1, config={"table": True, **COMPACTING})
        async with new_client(cluster, "impatient", timeout_s=2) as impatient:
            table, calls = impatient.table("state"), LossyCalls(impatient)
            await table.put("last", b"0")
            transaction = table.transaction().put("last", b"1").append(TOPIC, b"once")
            if is_lost:
                calls.lose_response("Write")
                calls.is_down = True
            (first,) = await asyncio.gather(transaction.commit(), return_exceptions=True)
            calls.is_down = False
            await compact_and_move(cluster, client)
            if is_lost:
                with pytest.raises(OutcomeUnknown, match="no longer knows"):
                    await transaction.commit()
            else:
                assert await transaction.commit() == first
            assert (await table.get("last")).value == b"2"
            assert await client.offset(TOPIC, 0, "latest") == RECORDS + 1

    in_cluster(test)


@on_nodes(3)
async def test_a_write_is_repeated_at_a_leader_that_lacks_only_older_ids(cluster, client):
    await client.create_topic("state", replicas=1, config={"table": True, **COMPACTING})
    table = client.table("state")
    await table.put("last", b"1")
    await compact_and_move(cluster, client)
    await table.put("other", b"")
    LossyCalls(client).delay_request("Write")
    assert await table.put("last", b"3") == (await table.get("last")).revision


def test_a_write_is_not_repeated_after_later_ids_have_displaced_its_own(monkeypatch):
    async def test(cluster, client):
        async def write_others():
            for number in range(7):
                await table.put("k", b"%d" % number)

        table = client.table("t1")
        await table.put("k", b"")
        LossyCalls(client).lose_response("Write", write_others)
        with pytest.raises(OutcomeUnknown, match="no longer knows"):
            await table.put("k", b"once")
        assert (await table.get("k")).value == b"6"

    monkeypatch.setattr(state, "REMEMBERED_REQUESTS", 3)
    in_cluster(test, 1)


@pytest.mark.parametrize("cleanup", ["delete", "compact"])
def test_an_append_is_not_repeated_after_its_record_was_removed(cleanup):
    async def test(cluster, client):
        async def is_compacted():
            return len([each async for each in client.read_key("keyed", b"k")]) == 1

        async def remove():
            await client.append_keyed("keyed", [RecordData(b"newer", b"k")])
            if cleanup == "delete":
                await client.delete_before("keyed", 0, 2)
            await until(is_compacted)

        config = {"key_index": True, **(COMPACTING if cleanup == "compact" else {})}
        await client.create_topic("keyed", cleanup=cleanup, config=config)
        await client.append_keyed("keyed", [RecordData(b"first", b"k")])
        LossyCalls(client).lose_response("AppendKeyed", remove)
        with pytest.raises(OutcomeUnknown, match="no longer knows"):
            await client.append_keyed("keyed", [RecordData(b"once", b"k")])
        assert (await client.newest("keyed", b"k")).value == b"newer"

    in_cluster(test, 1)


@pytest.mark.parametrize("fate", ["kept", "truncated before", "new", "deleted", "truncated"])
def test_an_append_is_repeated_after_scavenging_that_has_spared_its_stream(fate):
    async def test(cluster, client):
        async def append(stream):
            return (await other.append(stream, NewEvent("", "earlier"))).version

        await client.create_topic("shop", config={"key_index": True, "cleanup": "scavenge"})
        other = client.event_store("shop")
        for _ in range(0 if fate == "new" else 2):
            await append("order")
        if fate == "truncated before":
            await other.truncate("order", 1)
        async with new_client(cluster, "impatient", timeout_s=2) as impatient:
            store, calls = impatient.event_store("shop"), LossyCalls(impatient)
            await store.append("cart", NewEvent("", "earlier"))
            payment, is_removed = NewEvent("", "paid", id=uuid4()), fate in ("deleted", "truncated")
            # Only an attempt that has arrived can be removed. The others are lost on their way.
            (calls.lose_response if is_removed else calls.delay_request)("AppendKeyed")
            calls.is_down = True
            with pytest.raises(OutcomeUnknown):
                await store.append("order", payment)
            calls.is_down = False
            if fate == "deleted":
                await other.delete("order")
            elif fate == "truncated":
                await other.truncate("order", await append("order"))
            await other.delete("cart")
            await other.scavenge()
            if is_removed:
                with pytest.raises(OutcomeUnknown, match=r"no longer knows.*new ids"):
                    await store.append("order", payment)
            else:
                assert not (await store.append("order", payment)).is_duplicate
            types = [event.type for event in await other.load("order")]
            assert types.count("paid") == (not is_removed)

    in_cluster(test, 1)


def test_a_retry_is_refused_after_the_last_event_with_its_id_was_scavenged():
    async def test(cluster, client):
        async def remove():
            await other.delete("b")
            await other.scavenge()

        await client.create_topic("shop", config={"key_index": True, "cleanup": "scavenge"})
        other, paid = client.event_store("shop"), NewEvent("", "paid", id=uuid4())
        async with new_client(cluster, "patient", timeout_s=60) as patient:
            store = patient.event_store("shop")
            await store.append("cart", NewEvent("", "earlier"))
            LossyCalls(patient).lose_response("AppendKeyed", remove)
            with pytest.raises(OutcomeUnknown, match="no longer knows"):
                await store.append_batch([("a", paid), ("b", paid)])
        assert len(await other.load("a")) == 1

    in_cluster(test, 1)


@pytest.mark.long
def test_a_retry_is_refused_by_a_leader_that_has_caught_up_from_a_compacted_log(monkeypatch):
    """It still has an older record of the key, although it never got that of the first attempt."""
    slow, step = [], LocalCompactionReconciler._step

    async def step_unless_slow(self, partition, work):
        return work.replica not in slow and await step(self, partition, work)

    async def test(cluster, client):
        async def compact_and_move():
            await client.append_keyed("keyed", [RecordData(b"newer", b"k")])
            await asyncio.sleep(30)
            await lead(cluster, client, "keyed", follower)
            values = [each.value async for each in client.read_key("keyed", b"k")]
            assert values == [b"first", b"newer"]

        config = {"key_index": True, **COMPACTING, "max_compaction_lag_ms": 3000}
        await client.create_topic("keyed", cleanup="compact", config=config)
        async with new_client(cluster, "patient", timeout_s=100) as patient:
            for value, key in ((b"first", b"k"), (b"1", b"other"), (b"2", b"other")):
                await patient.append_keyed("keyed", [RecordData(value, key)])
            await asyncio.sleep(0.3)
            follower = other_than(cluster, leader_of(cluster, "keyed"))
            slow.append(follower.host.replicas[cluster.metadata.partition("keyed", 0).group])
            cluster.isolate(follower, 20)
            LossyCalls(patient).lose_response("AppendKeyed", compact_and_move)
            with pytest.raises(OutcomeUnknown, match="no longer knows"):
                await patient.append_keyed("keyed", [RecordData(b"once", b"k")])

    monkeypatch.setattr(LocalCompactionReconciler, "_step", step_unless_slow)
    in_cluster(test, 3)


@on_nodes(3)
async def test_an_idle_subscription_with_a_short_timeout_follows_a_new_leader(cluster, client):
    store = client.event_store("shop")
    await store.append("cart", NewEvent(0, "counted"))
    async with new_client(cluster, "impatient", timeout_s=3) as impatient:
        waiting = asyncio.ensure_future(impatient.event_store("shop").wait_for(1))
        await asyncio.sleep(4)
        await lead(cluster, client, "shop", other_than(cluster, leader_of(cluster, "shop")))
        await store.append("cart", NewEvent(1, "counted"))
        assert (await waiting).data == 1
