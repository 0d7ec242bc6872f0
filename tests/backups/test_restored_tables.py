"""What a cluster or an embedded table has given out is not given out again after a restore."""

import json
import shutil
from contextlib import suppress

import grpc
import pytest
from hypothesis import given
from hypothesis import strategies as st

import quorumlog
from quorumlog import ComparisonFailed, LeaseEnded, LockLost, RevisionCompacted
from quorumlog._base.runtime.system import SystemClock, SystemDisk
from quorumlog._shared.net.channels import open_channel
from quorumlog._shared.tables.restoring import NUMBERS_PER_MS, LostTime
from quorumlog.backups import back_up_node, restore_node
from quorumlog.client.transport import TABLES_SERVICE
from quorumlog.errors import UnusableDirectory
from quorumlog.log.inspection.verify import verify_log
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.server.node.node import Node
from support.local_nodes import client_of, config_in, until_alive
from support.waiting import until

NOW_MS = 1_800_000_000_000
YEAR_MS = 365 * 86_400_000


async def numbers_of(client, table="t"):
    """Take a revision and a token."""
    async with client.table(table).lock("l") as held:
        return await client.table(table).put("k", b""), held.token


def is_above(numbers, earlier):
    return all(number > before for number, before in zip(numbers, earlier, strict=True))


@pytest.mark.slow
async def test_revisions_and_tokens_grow_whichever_backups_are_restored(tmp_path):
    async with client_of(tmp_path / "0") as client:
        await numbers_of(client)
        back_up_node(tmp_path / "0", tmp_path / "early")
        await numbers_of(client)
        back_up_node(tmp_path / "0", tmp_path / "late")
        last = await numbers_of(client)
    for number, backup in enumerate(["early", "early", "late", "of-1", "early"], start=1):
        restore_node([tmp_path / backup], tmp_path / str(number))
        async with client_of(tmp_path / str(number)) as client:
            assert is_above(await numbers_of(client), last)
            back_up_node(tmp_path / str(number), tmp_path / f"of-{number}")
            last = await numbers_of(client)
    assert max(last) < 2**53


@pytest.mark.long
async def test_a_table_that_no_backup_contains_has_higher_tokens(tmp_path):
    async with client_of(tmp_path / "old") as client:
        await numbers_of(client, "missing")
        await client.create_topic("saved")
        await client.append_at("saved", 0, 0, [b"so that its replica exists"])
        back_up_node(tmp_path / "old", tmp_path / "backup")
        await client.create_topic("events", partitions=3)
        last = {name: await numbers_of(client, name) for name in ("missing", "later")}
    manifest = json.loads((tmp_path / "backup/backup.json").read_text())
    del manifest["logs"]["1"]
    (tmp_path / "backup/backup.json").write_text(json.dumps(manifest))
    restored = restore_node([tmp_path / "backup"], tmp_path / "new", allow_missing=True)
    assert restored.missing == ("missing/0",)
    async with client_of(tmp_path / "new") as client:
        assert is_above(await numbers_of(client, "missing"), last["missing"])
        assert (await numbers_of(client, "later"))[1] > last["later"][1]


@pytest.mark.long
async def test_revisions_of_the_lost_time_are_refused(tmp_path):
    async with client_of(tmp_path / "old") as client:
        kept = await client.table("t").put("k", b"kept")
        back_up_node(tmp_path / "old", tmp_path / "backup")
        lost = [await client.table("t").put("k", b"lost") for _ in range(3)]
    restore_node([tmp_path / "backup"], tmp_path / "new")
    async with client_of(tmp_path / "new") as client:
        table = client.table("t")
        listed = await table.list()
        await table.put("k", b"new", if_revision=kept)
        for revision in lost:
            with pytest.raises(ComparisonFailed):
                await table.put("k", b"", if_revision=revision)
            with pytest.raises(RevisionCompacted, match="a restore from a backup") as raised:
                await table.watch(start_revision=revision).poll()
            assert raised.value.resume_revision == listed.revision + 1
        changes = await table.watch(start_revision=listed.revision + 1).poll()
        assert [change.value for change in changes] == [b"new"]
        assert [change.value async for change in table.history("k")] == [b"new", b"kept"]


@pytest.mark.long
async def test_a_restored_group_does_not_wait_for_the_members_of_the_lost_cluster(tmp_path):
    async with client_of(tmp_path / "old") as client:
        await client.create_topic("t")
        await client.append_at("t", 0, 0, [b"first"])
        async with client.consumer("t", group="g", ttl_s=1000, auto_commit_s=None) as member:
            await anext(member)
            back_up_node(tmp_path / "old", tmp_path / "backup")
    restore_node([tmp_path / "backup"], tmp_path / "new")
    async with (
        client_of(tmp_path / "new") as client,
        client.consumer("t", group="g", auto_commit_s=5) as member,
    ):
        assert [record.value for record in await member.getmany(timeout_s=20)] == [b"first"]


@pytest.mark.long
async def test_a_restored_lease_cannot_be_used_and_keeps_its_lock_until_it_ends(tmp_path):
    async with client_of(tmp_path / "old") as client:
        token = (await client.table("t").lock("l", ttl_s=1000).acquire()).token
        worker = (await client.table("quorumlog-queue.q").lease(ttl_s=1000)).id
        back_up_node(tmp_path / "old", tmp_path / "backup")
    restore_node([tmp_path / "backup"], tmp_path / "new")
    async with client_of(tmp_path / "new") as client:
        # As a program in another language, which need not name the id of the table.
        table, put = client.table("t"), pb.Change(key="k", value=b"", lease=token)
        for error, command in [
            (LeaseEnded, pb.Command(renew=token)),
            (LeaseEnded, pb.Command(transaction=pb.Transaction(changes=[put]))),
            (LockLost, pb.Command(transaction=pb.Transaction(held=[token]))),
            (LockLost, pb.Command(announce=pb.Announce(lease=token))),
        ]:
            with pytest.raises(error):
                await table._port.write(command)
        with pytest.raises(LeaseEnded):
            await table._port.read_lock(pb.ReadLockRequest(lock="l", lease=token))
        receiving = pb.ReceiveRequest(topic="jobs", lease=worker, max_records=1, sequence=1)
        queue = client.table("quorumlog-queue.q")._port
        with pytest.raises(LeaseEnded):
            await queue.call("Receive", receiving, pb.ReceiveResponse)
        assert await table.lock("l").try_acquire() is None
        await table.revoke(token)
        assert (await table.lock("l").acquire()).token > token


@pytest.mark.long
@given(st.lists(st.tuples(st.integers(0), st.integers(1, YEAR_MS), st.floats(0, 0.999))))
def test_each_restore_begins_above_all_earlier_clusters(steps):
    now_ms, highest = NOW_MS, 10**9
    backups = [(now_ms, highest)]
    for choice, lifetime_ms, load in steps:
        backup_ms, reached = backups[choice % len(backups)]
        now_ms += 1
        first = LostTime(backup_ms, now_ms).number_after(reached)
        assert first > highest
        now_ms, highest = now_ms + lifetime_ms, first + int(lifetime_ms * NUMBERS_PER_MS * load)
        backups.append((now_ms, highest))


def test_a_restore_with_a_clock_before_the_backup_still_skips_revisions():
    assert LostTime(NOW_MS, 0).number_after(10**14) > 10**14 + 10**9


@pytest.mark.long
@pytest.mark.parametrize("years", [0, 10])
def test_an_embedded_table_continues_above_its_lost_revisions(tmp_path, monkeypatch, years):
    def numbers():
        with (
            quorumlog.open_tables(tmp_path / "tables") as tables,
            tables.table("t").lock("l") as held,
        ):
            return tables.table("t").put("k", b""), held.token

    numbers()
    with pytest.raises(UnusableDirectory, match="each table is a log"):
        quorumlog.backup(tmp_path / "tables", tmp_path / "backup")
    table, wall_ms = tmp_path / "tables/1-t", SystemClock.wall_ms
    quorumlog.backup(table, tmp_path / "backup")
    last = numbers()
    monkeypatch.setattr(SystemClock, "wall_ms", lambda self: wall_ms(self) + years * YEAR_MS)
    for _ in range(2):
        shutil.rmtree(table)
        copied = quorumlog.restore(tmp_path / "backup", table)
        assert verify_log(SystemDisk(), str(table)).report.is_clean
        before, last = last, numbers()
        assert is_above(last, before)
        assert last[0] > copied.end_offset > before[0]
    shutil.rmtree(table)
    assert numbers()[1] > last[1]


def test_an_embedded_table_that_was_empty_continues_above_its_lost_revisions(tmp_path):
    table = tmp_path / "tables/1-t"
    with quorumlog.open_tables(tmp_path / "tables") as tables:
        with pytest.raises(ComparisonFailed):
            tables.table("t").put("k", b"", if_revision=1)
        quorumlog.backup(table, tmp_path / "backup")
        lost = tables.table("t").put("k", b"")
    shutil.rmtree(table)
    quorumlog.restore(tmp_path / "backup", table)
    with quorumlog.open_tables(tmp_path / "tables") as tables:
        assert tables.table("t").put("k", b"") > lost
    assert quorumlog.restore(tmp_path / "backup", tmp_path / "1-log").end_offset == 0


@pytest.mark.slow
async def test_a_restored_table_is_replicated_compacted_and_read_at_a_follower(tmp_path):
    async def is_compacted():
        return len([each async for each in table.history("k")]) < 3

    async def local_get():
        request = pb.GetRequest(table="t", keys=["k"], local=True, direct=True)
        async with open_channel(follower.address) as channel:
            get = channel.unary_unary(f"{TABLES_SERVICE}Get", pb.GetRequest.SerializeToString)
            with suppress(grpc.RpcError):
                return [
                    each.value for each in pb.GetResponse.FromString(await get(request)).entries
                ]

    async with client_of(tmp_path / "old") as client:
        for _ in range(3):
            await client.table("t").put("k", b"old")
        token = (await client.table("t").lease(ttl_s=1000)).id
        back_up_node(tmp_path / "old", tmp_path / "backup")
    restore_node([tmp_path / "backup"], tmp_path / "new")
    async with Node(config_in(tmp_path / "new", retention_interval_ms=100)) as node:
        joining = config_in(tmp_path / "second", join=(node.gossip_address,), bootstrap_expect=0)
        async with Node(joining) as follower, quorumlog.AsyncClient(node.address) as client:
            await until_alive(client, 2)
            await client.alter_topic("t", replicas=2)
            await until(local_get)
            table = client.table("t")
            revision = await table.put("k", b"new")
            await client.alter_topic(
                "t", config={"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 0}
            )
            await until(is_compacted)
            assert await table.put("k", b"") > revision
            with pytest.raises(LeaseEnded):
                await table._port.write(pb.Command(renew=token))
