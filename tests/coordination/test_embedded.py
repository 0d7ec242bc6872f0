"""Embedded tables: their directory, failures of the disk, threads and processes."""

import asyncio
import errno
import os
import shutil
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

import quorumlog
from quorumlog import (
    Closed,
    Compaction,
    DiskFull,
    InvalidArgument,
    LogFenced,
    LogLocked,
    OutcomeUnknown,
    RevisionCompacted,
    Unavailable,
    WrongContext,
)
from quorumlog._base.runtime.background_loop import BackgroundLoop, _Call
from quorumlog.coordination import embedded
from quorumlog.coordination.embedded_log import EmbeddedTableLog
from quorumlog.embedded import opening
from quorumlog.protocol._pb import table_pb2 as pb
from sim.disk import SimDisk
from support.coordinators import queue_length, use_virtual_time
from support.virtual_time import simulated
from support.waiting import wait_for


@pytest.fixture(autouse=True)
def no_thread_remains():
    before = set(threading.enumerate())
    yield
    assert set(threading.enumerate()) <= before


@pytest.fixture
def virtual(monkeypatch):
    use_virtual_time(monkeypatch)


@pytest.fixture
def disk(monkeypatch, virtual):
    """The disk of the logs. The files of the directory itself are real."""
    disk = SimDisk(Random(0))
    monkeypatch.setattr(opening, "SystemDisk", lambda: disk)
    return disk


def tables_in(path):
    return quorumlog.open_tables_async(path, fsync="never")


@simulated
async def test_keys_leases_and_remaining_times_survive_a_restart(tmp_path, virtual):
    async with tables_in(tmp_path) as tables:
        revision = await tables.table("t").put("a", b"1", ttl_s=10)
        held = await tables.lock("l", ttl_s=2).acquire()
        with pytest.raises(LogLocked):
            await tables_in(tmp_path)
        await asyncio.sleep(6)
    await asyncio.sleep(1)
    async with tables_in(tmp_path) as tables:
        entry = await tables.table("t").get("a")
        assert (entry.revision, round(entry.expires_in_s)) == (revision, 4)
        assert await tables.lock("l").try_acquire() is None
        assert (await tables.lock("l", timeout_s=2.3).acquire()).token > held.token


@simulated
async def test_tokens_grow_if_the_directory_of_a_table_is_removed(tmp_path, virtual):
    async with tables_in(tmp_path) as tables, tables.table("t").lease() as first:
        pass
    shutil.rmtree(tmp_path / "1-t")
    async with tables_in(tmp_path) as tables, tables.table("t").lease() as second:
        assert second.id > first.id


@pytest.mark.parametrize("is_applied", [False, True])
@simulated
async def test_a_transaction_is_delivered_once_after_a_crash(tmp_path, virtual, is_applied):
    async def fail(request):
        if is_applied:
            await deliver(request)
        raise Unavailable("the process ends here")

    async with tables_in(tmp_path / "before") as tables:
        deliver, tables._store.deliver = tables._store.deliver, fail
        transaction = tables.table("t").transaction().put("a", b"")
        assert not (await transaction.put_in(tables.table("u"), "b", b"").commit()).is_delivered
        shutil.copytree(tmp_path / "before", tmp_path / "after")
    async with tables_in(tmp_path / "after") as tables:
        await asyncio.sleep(1)
        assert await tables.table("t").get("a")
        assert len([each async for each in tables.table("u").history("b")]) == 1


@simulated
async def test_a_transaction_across_tables_is_synced_whatever_fsync_is(tmp_path, disk):
    """Otherwise a power failure could keep only one of its parts."""
    async with tables_in(tmp_path) as tables:
        source, target = tables.table("t"), tables.table("u")
        await source.put("a", b"")
        await target.put("a", b"")
        calls = []
        disk.count = lambda kind, path: calls.append((kind, Path(path).parent.name))
        await source.transaction().put_in(target, "a", b"1").commit()
        steps = [("sync", "1-t"), ("write", "2-u"), ("sync", "2-u")]
        assert sorted(steps, key=calls.index) == steps


@simulated
async def test_a_full_disk_rolls_back_writes_and_fails_no_read(tmp_path, disk):
    async with quorumlog.open_tables_async(tmp_path) as tables:
        table = tables.table("t")
        first = await table.put("a", b"1")
        disk.fail_at(1, errno.ENOSPC)
        calls = table.put("a", b"2"), table.put("b", b"2"), table.get("a")
        *refused, entry = await asyncio.gather(*calls, return_exceptions=True)
        assert [type(each) for each in refused] == [DiskFull] * 2
        assert entry.value == b"1"
        await table.put("a", b"3", if_revision=first)
        assert [each.value for each in await table.watch(start_revision=1).poll()] == [b"1", b"3"]


def test_a_failed_fsync_stops_the_table_until_it_is_opened_again(tmp_path, monkeypatch):
    def fail(descriptor):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    tables = quorumlog.open_tables(tmp_path)
    table = tables.table("t")
    table.put("a", b"1")
    with monkeypatch.context() as failing:
        failing.setattr(os, "fdatasync", fail)
        with pytest.raises(OutcomeUnknown):
            table.put("b", b"2")
    for call in (lambda: table.get("a"), lambda: table.put("c", b""), table.watch):
        with pytest.raises(LogFenced):
            call()
    tables.table("other").put("a", b"")
    with suppress(LogFenced):
        tables.close()
    with quorumlog.open_tables(tmp_path) as tables:
        assert tables.table("t").get("a").value == b"1"


def test_the_background_thread_ends_if_closing_fails():
    async def fail():
        raise DiskFull("no space")

    background = BackgroundLoop()
    background.run(asyncio.sleep(0))
    with pytest.raises(DiskFull):
        background.close(fail())


@pytest.mark.parametrize("turns", range(5))
@simulated
async def test_a_write_during_close_is_stored_or_raises_closed(tmp_path, virtual, turns):
    async with tables_in(tmp_path) as tables:
        await tables.table("t").put("first", b"")
        calls = [tables.table(name).put("a", b"") for name in ("t", "new")]
        writing = asyncio.gather(*calls, return_exceptions=True)
        for _ in range(turns):
            await asyncio.sleep(0)
    outcomes = await writing
    assert asyncio.all_tasks() == {asyncio.current_task()}
    async with tables_in(tmp_path) as tables:
        for name, outcome in zip(("t", "new"), outcomes, strict=True):
            assert isinstance(outcome, int if await tables.table(name).get("a") else Closed)


@simulated
async def test_compaction_keeps_the_keys_and_ends_old_watches(tmp_path, virtual, monkeypatch):
    monkeypatch.setattr(embedded, "SEGMENT_BYTES", 1024)
    monkeypatch.setattr(embedded, "_COMPACTION", Compaction(min_dirty_ratio=0, min_lag_s=0))
    async with tables_in(tmp_path) as tables:
        table = tables.table("t")
        await table.transaction().put("kept", b"").put("deleted", b"").commit()
        await table.delete("deleted", fencing_token=2)
        for _ in range(20):
            await table.put("a", bytes(300))
        before = await table.list()
    with quorumlog.open(tmp_path / "1-t", compaction=embedded._COMPACTION) as log:
        log.housekeep()
    async with tables_in(tmp_path) as tables:
        table = tables.table("t")
        assert await table.list() == before
        assert 0 < len([each async for each in table.history("a")]) < 20
        with pytest.raises(RevisionCompacted) as caught:
            await table.watch(start_revision=1).poll()
        await table.put("a", b"new")
        changes = await table.watch(start_revision=caught.value.resume_revision).poll()
        assert changes[-1].value == b"new"
        with pytest.raises(quorumlog.StaleFencingToken):
            await table.put("deleted", b"", fencing_token=1)


def test_a_transaction_refuses_tables_of_other_clients_and_topics():
    with quorumlog.open_tables(None) as tables, quorumlog.open_tables(None) as others:
        transaction = tables.table("t").transaction()
        for table in (others.table("t"), others.table("u"), "u"):
            with pytest.raises(InvalidArgument):
                transaction.put_in(table, "a", b"")
        with pytest.raises(InvalidArgument):
            transaction.put_in(tables.table("u"), "a", "not bytes")
        assert transaction.put("b", b"").commit().revision
        with pytest.raises(InvalidArgument, match="no topic"):
            tables.table("t").transaction().append("topic", b"").commit()


def test_wrong_arguments_raise_invalid_argument():
    with quorumlog.open_tables(None) as tables:
        table = tables.table("t")
        for call in (
            lambda: tables.table("../t"),
            lambda: tables.table("t", codec="json"),
            lambda: table.get(b"k"),
            lambda: table.get("\ud800"),
            lambda: table.get_many("keys"),
            lambda: table.list(limit=0),
            lambda: table.watch("a", key="b"),
            lambda: table.watch().poll(float("nan")),
            lambda: table.put("k", None),
            lambda: table.put("k", "text"),
            lambda: table.put("k", b"", ttl_s=0),
            lambda: table.put("k", b"", ttl_s=10**400),
            lambda: table.put("k", b"", if_revision=True),
            lambda: table.put("k", b"", if_absent="yes"),
            lambda: table.put("k", b"", fencing_token=0),
            lambda: table.lease(0.09),
            lambda: tables.lock(""),
            lambda: tables.lock("l", timeout_s=-1),
            lambda: tables.semaphore("s", 0),
            lambda: tables.election("e").campaign("v" * 4097),
        ):
            with pytest.raises(InvalidArgument):
                call()


@pytest.mark.parametrize("is_granted", [False, True])
def test_ctrl_c_while_acquiring_leaves_no_lease_in_the_queue(monkeypatch, is_granted):
    def queued():
        return tables._background.run(queue_length(tables._tables, "l"))

    def interrupted(call):
        monkeypatch.undo()
        if is_granted:
            call.wait()
        else:
            wait_for("the lease", lambda: queued() == 2)
        signal.raise_signal(signal.SIGINT)

    with quorumlog.open_tables(None) as tables:
        lock = tables.semaphore("l", 2 if is_granted else 1, ttl_s=1000)
        lock.acquire()
        monkeypatch.setattr(_Call, "wait", interrupted)
        with pytest.raises(KeyboardInterrupt):
            lock.acquire()
        wait_for("the end of the lease", lambda: queued() == 1)


def test_ctrl_c_while_polling_loses_no_change(monkeypatch):
    def interrupted(call):
        monkeypatch.undo()
        call.wait()
        signal.raise_signal(signal.SIGINT)

    with quorumlog.open_tables(None) as tables, tables.table("t").watch() as watch:
        tables.table("t").put("a", b"")
        monkeypatch.setattr(_Call, "wait", interrupted)
        with pytest.raises(KeyboardInterrupt):
            watch.poll()
        assert [each.key for each in watch.poll()] == ["a"]


def test_threads_that_share_a_lock_exclude_each_other():
    def count():
        for _ in range(5):
            with lock:
                table.put("n", table.get("n").value + 1)

    with quorumlog.open_tables(None) as tables:
        table, lock = tables.table("t", codec=quorumlog.JSON), tables.lock("l")
        table.put("n", 0)
        threads = [threading.Thread(target=count) for _ in range(3)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert table.get("n").value == 15
        with lock, pytest.raises(WrongContext, match="not reentrant"):
            lock.__enter__()


def test_run_in_a_thread_begins_again_after_a_loss_and_close_ends_it():
    tokens = []

    def work(leadership):
        tokens.append(leadership.token)
        if len(tokens) == 1:
            tables._background.run(lose(leadership._lease))
        else:
            tables.close()
        assert leadership.lost.wait(30)

    async def lose(lease):
        lease._keeper.cancel()
        await lease._port.write(pb.Command(revoke=lease.id))

    with quorumlog.open_tables(None) as tables, pytest.raises(Closed):
        tables.election("e").run(work)
    assert len(set(tokens)) == 2


async def test_tables_and_leases_belong_to_their_event_loop():
    async with quorumlog.open_tables_async(None) as tables, tables.lock("l") as held:
        for call in (tables.table("t").get("a"), held.release(), tables.close()):
            with pytest.raises(WrongContext, match="another event loop"):
                await asyncio.to_thread(asyncio.run, call)
        assert held.is_valid


_PROGRAM = """
import os, sys, quorumlog
with quorumlog.open_tables(sys.argv[1], fsync="never") as tables, tables.lock("l") as held:
    if os.fork() == 0:
        try:
            tables.table("t").get("a")
        except quorumlog.WrongContext:
            print("refused", flush=True)
        held.release()  # the lock remains that of the parent
        tables.close()
        os._exit(0)
    os.wait()
    held.transaction().put("a", b"").commit()
print("grpc" in sys.modules)
quorumlog.open_tables(sys.argv[1], fsync="never").table("t").lease()
"""


@pytest.mark.long
def test_a_program_needs_no_grpc_and_can_fork_and_end_without_closing(tmp_path):
    warnings = ["-W", "error", "-W", "ignore::DeprecationWarning"]
    command = [sys.executable, *warnings, "-c", _PROGRAM, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.stdout.split(), done.stderr) == (["refused", "False"], "")


@simulated
async def test_a_write_does_not_wait_for_a_flush_that_a_bug_has_ended(
    tmp_path, virtual, monkeypatch
):
    def report_flushed(log):
        raise KeyError("a bug")

    async with tables_in(tmp_path) as tables:
        await tables.table("t").put("a", b"1")
        monkeypatch.setattr(EmbeddedTableLog, "_report_flushed", report_flushed)
        with pytest.raises(OutcomeUnknown, match="on the disk"):
            await tables.table("t").put("a", b"2")
