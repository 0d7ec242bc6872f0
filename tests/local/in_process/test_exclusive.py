"""The exclusive mode of ``file:``. What it has in common with the others is in test_contract.py."""

import asyncio
import gc
import importlib.metadata
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

import quorumlog
from quorumlog._base.runtime.system import SystemDisk, ThreadExecutor
from quorumlog.errors import (
    LogLocked,
    PermissionDenied,
    QuorumlogError,
    UnusableDirectory,
    WrongExpectedVersion,
)
from quorumlog.eventstore import NewEvent
from quorumlog.local.node.executor_share import OrderedShare
from quorumlog.log.cleaning.compaction import Compactor
from quorumlog.log.key_index.index import KeyIndex
from quorumlog.protocol.shared_directory import NODE_LOCK_NAME
from support.shared_directories import delete_in_one_step, released_afterwards
from support.waiting import wait_for

PRELUDE = """
import os, sys, quorumlog
from quorumlog.eventstore import NewEvent

def connect(path="data"):
    return quorumlog.connect(f"file:{path}?exclusive=1")

def append(client):
    return client.event_store("e").append("s", NewEvent({}, "Added")).versions[0]
"""


@pytest.fixture
def path(tmp_path):
    return tmp_path / "data"


def connect(path, **options):
    return quorumlog.connect(path, exclusive=True, **options)


def append(client, **conditions):
    return client.event_store("e").append("s", NewEvent({}, "Added"), **conditions).versions[0]


def count(client):
    return len(list(client.event_store("e").read("s")))


def is_locked(path):
    return SystemDisk().is_locked(f"{path}/{NODE_LOCK_NAME}")


def contents(path):
    return {each: each.read_bytes() for each in path.rglob("*") if each.is_file()}


def run(program, path):
    command = [sys.executable, "-W", "error", "-c", PRELUDE + program]
    done = subprocess.run(
        command, cwd=path.parent, capture_output=True, text=True, timeout=300, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")


def start(program, path):
    command = [sys.executable, "-u", "-c", PRELUDE + program]
    pipe = subprocess.PIPE
    return subprocess.Popen(command, cwd=path.parent, stdin=pipe, stdout=pipe, text=True)


def test_the_clients_of_a_process_share_the_node_until_the_last_one_closes(path):
    async def append_with_asyncio():
        async with quorumlog.connect_async(path, exclusive=True) as client:
            await client.event_store("e").append("s", NewEvent({}, "Added"))

    with connect(path) as first:
        append(first)
        asyncio.run(append_with_asyncio())
        with connect(path) as second, pytest.raises(WrongExpectedVersion):
            append(second, expected=0)
        assert count(first) == 2
        assert is_locked(path)
    assert not is_locked(path)


def test_threads_open_and_close_one_directory_at_once(path):
    def use(_):
        with connect(path) as client:
            return append(client)

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(use, range(8))) == list(range(8))


def test_the_end_of_an_event_loop_releases_the_directory(path):
    async def forget_to_close():
        await quorumlog.connect_async(path, exclusive=True).list_topics()

    asyncio.run(forget_to_close())
    wait_for("the release of the lock", lambda: not is_locked(path))


@pytest.mark.long
def test_a_client_that_is_dropped_releases_the_directory(path):
    append(connect(path))
    gc.collect()
    wait_for("the release of the lock", lambda: not is_locked(path))


def test_root_does_not_add_files_to_the_data_of_another_user(path):
    if os.geteuid() != 0:
        pytest.skip("needs root")
    with connect(path) as client:
        client.list_topics()
    os.chown(path / "node.json", 54331, -1)
    with connect(path) as client, pytest.raises(UnusableDirectory, match="user 54331"):
        client.list_topics()


def test_closing_a_client_ends_its_calls_and_not_those_of_another(path):
    with connect(path) as staying, connect(path) as leaving, ThreadPoolExecutor() as pool:
        staying.create_topic("t")
        served = pool.submit(staying.consumer("t").next_batch)
        ended = pool.submit(leaving.consumer("t").next_batch)
        leaving.list_topics()
        leaving.close()
        assert isinstance(ended.exception(60), quorumlog.Closed)
        staying.append_at("t", 0, 0, [b"a"])
        assert [record.value for record in served.result(60)] == [b"a"]


def test_a_new_directory_takes_less_than_a_megabyte(path):
    with connect(path) as client:
        append(client)
        client.table("t").put("key", b"value")
        assert sum(each.stat().st_blocks * 512 for each in path.rglob("*")) < 1_000_000


@pytest.mark.parametrize("is_moved", [True, False])
def test_a_directory_that_is_moved_or_deleted_is_not_created_again(path, is_moved):
    moved = path.with_name("moved")
    with connect(path) as client:
        append(client)
        if is_moved:
            path.rename(moved)
        else:
            delete_in_one_step(path)
        with pytest.raises(QuorumlogError, match=r"moved|deleted"):
            append(client, expected=quorumlog.ABSENT)
        assert not path.exists()
        if is_moved:
            moved.rename(path)
            assert append(client) == 1


def test_a_client_writes_nothing_into_another_store_at_its_path(path):
    other = path.with_name("other")
    with connect(other) as client:
        append(client)
    with connect(path) as client:
        append(client)
        delete_in_one_step(path)
        other.rename(path)
        with pytest.raises(QuorumlogError, match="other"):
            append(client)
    with connect(path) as client:
        assert count(client) == 1


def test_a_directory_opens_at_its_new_path_while_a_client_has_the_old_one(path):
    with connect(path) as old:
        append(old)
        with connect(path.rename(path.with_name("moved"))) as new:
            assert append(new) == 1
    assert not path.exists()


@pytest.mark.parametrize("mode", ["ro", "rw"])
def test_data_that_must_exist_is_not_created(path, mode):
    with connect(path, mode=mode) as client, pytest.raises(QuorumlogError):
        client.list_topics()
    assert not path.exists()


def test_a_reader_changes_nothing_and_follows_a_writer_of_its_process(path):
    with connect(path) as writer:
        append(writer)
    before = contents(path)
    with connect(path, mode="ro") as reader:
        assert count(reader) == 1
        with pytest.raises(PermissionDenied):
            append(reader)
        assert (contents(path), is_locked(path)) == (before, False)
        with connect(path) as writer:
            append(writer)
            assert count(reader) == 2
            with pytest.raises(PermissionDenied):
                append(reader)


def test_a_reader_is_told_what_it_cannot_do(path):
    with connect(path) as writer:
        writer.event_store("shop").append("order", NewEvent({}, "placed"))
        writer.table("config").put("mode", b"fast")
        writer.create_topic("clicks")

    def produce():
        with reader.producer("clicks") as producer:
            producer.send(b"click")

    with connect(path, mode="ro") as reader:
        store = reader.event_store("shop")
        attempts = {
            "append events": lambda: store.append("order", NewEvent({}, "paid")),
            "produce records": produce,
            "change a table": lambda: reader.table("config").put("mode", b"slow"),
            "create a topic": lambda: reader.create_topic("views"),
            "delete a topic": lambda: reader.delete_topic("clicks"),
        }
        for action, attempt in attempts.items():
            with pytest.raises(PermissionDenied, match=f"read-only, so it cannot {action}"):
                attempt()


def test_a_start_that_fails_leaves_the_directory_free(path):
    path.mkdir()
    settings = path / "quorumlog.toml"
    settings.write_text("no_such_setting = 1")
    with connect(path) as client:
        with pytest.raises(quorumlog.ConfigError, match="no_such_setting"):
            client.list_topics()
        settings.write_text("max_record_bytes = 1024")
        client.create_topic("t")
        with pytest.raises(quorumlog.RecordTooLarge):
            client.append_at("t", 0, 0, [bytes(2000)])


def test_a_file_is_refused_as_a_directory(path):
    path.touch()
    with connect(path) as client, pytest.raises(UnusableDirectory, match="must be a directory"):
        client.list_topics()


def test_a_lock_excludes_the_other_clients_of_the_process(path):
    with connect(path) as holder, connect(path) as waiter, ThreadPoolExecutor() as pool:

        def take():
            with waiter.table("t").lock("l") as held:
                return held.token

        with holder.table("t").lock("l") as first:
            taking = pool.submit(take)
            assert not taking.done()
        assert taking.result(60) > first.token


@pytest.mark.slow
@pytest.mark.cluster
def test_the_program_keeps_its_settings_and_gets_no_other_process(path):
    program = """
import gc, logging, resource, signal
from pathlib import Path

def settings():
    handlers = [signal.getsignal(number) for number in signal.valid_signals()]
    loggers = [(each.level, each.handlers[:]) for each in map(logging.getLogger, ("", "quorumlog"))]
    collector = gc.isenabled(), gc.get_threshold(), gc.get_freeze_count()
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    process = os.getcwd(), os.umask(0o22), os.getsid(0), dict(os.environ), sys.getswitchinterval()
    return handlers, signal.set_wakeup_fd(-1), loggers, collector, limit, process

resource.setrlimit(resource.RLIMIT_NOFILE, (500, 1000))
os.umask(0o22)
os.mkdir("data")
Path("data/quorumlog.toml").write_text('log_level = "debug"')
import quorumlog._base.runtime.logger
before, started = settings(), []
events = "os.fork", "os.posix_spawn", "subprocess.Popen"
sys.addaudithook(lambda event, arguments: event in events and started.append(arguments))
with connect() as client, client.table("t").lock("l"):
    append(client)
    assert settings() == before
assert (settings(), started) == (before, [])
"""
    run(program, path)


@pytest.mark.slow
@pytest.mark.cluster
def test_a_program_that_does_not_close_leaves_a_closed_directory(path):
    program = """
import atexit, threading
atexit.register(lambda: append(client))
client = connect()
append(client)
consumer = client.consumer("e")
threading.Thread(target=list, args=[consumer], daemon=True).start()
"""
    run(program, path)
    # Only a log that was closed has no preallocated space.
    assert all(each.stat().st_size < 32_768 for each in path.glob("groups/*/*.log"))
    with connect(path) as client:
        assert count(client) == 2


@pytest.mark.slow
@pytest.mark.cluster
def test_the_child_of_a_fork_has_neither_the_lock_nor_a_file(path):
    program = """
import gc, warnings
from quorumlog.errors import LogLocked, WrongContext

def raises(kind, client):
    try:
        append(client)
    except kind:
        return True

warnings.simplefilter("ignore", DeprecationWarning)  # of a fork with threads
client, unused = connect(), connect()
append(client)
to_child, to_parent = os.pipe(), os.pipe()
if not (child := os.fork()):
    files = [os.path.realpath(f"/proc/self/fd/{n}") for n in os.listdir("/proc/self/fd")]
    assert not [each for each in files if "/data/" in each], files
    assert raises(WrongContext, client) and raises(LogLocked, unused)
    client.close()
    gc.collect()
    os.write(to_parent[1], b".")
    os.read(to_child[0], 1)
    assert append(unused) == 3
    sys.exit()
os.close(to_parent[1])
assert os.read(to_parent[0], 1)
assert append(client) == 1
client.close()
with connect() as again:
    assert append(again) == 2
os.write(to_child[1], b".")
assert os.waitpid(child, 0)[1] == 0
"""
    run(program, path)
    with connect(path) as client:
        assert count(client) == 4


@pytest.mark.slow
@pytest.mark.cluster
def test_a_killed_program_loses_nothing_and_its_child_does_not_keep_the_lock(path):
    program = """
client = connect()
append(client)
if not os.fork():
    os.write(1, b"child\\n")
    sys.stdin.read()
    os._exit(0)
while True:
    os.write(1, b"%d\\n" % append(client))
"""
    with start(program, path) as process:
        try:
            lines = []
            while "child\n" not in lines or len(lines) < 50:
                lines.append(process.stdout.readline())
                assert lines[-1]
            with connect(path) as client, pytest.raises(LogLocked, match="for itself"):
                client.list_topics()
        finally:
            process.send_signal(signal.SIGKILL)
        process.wait()
        with connect(path) as client:
            stored = count(client)
        process.stdin.close()
        lines += process.stdout.readlines()
    acknowledged = len(lines)  # without the child's line, and with the first event
    assert stored in (acknowledged, acknowledged + 1)


@pytest.mark.slow
@pytest.mark.cluster
def test_the_modes_and_a_node_exclude_each_other_and_take_turns(path):
    async def start_node():
        async with quorumlog.Node(quorumlog.NodeConfig(data_dir=str(path), listen="127.0.0.1:0")):
            pass

    with released_afterwards(path):
        with connect(path) as exclusive:
            assert append(exclusive) == 0
            with quorumlog.connect(path) as shared, pytest.raises(LogLocked, match="exclusive"):
                shared.list_topics()
            with pytest.raises(LogLocked):
                asyncio.run(start_node())
        with quorumlog.connect(path) as shared:
            assert append(shared) == 1
            with connect(path) as exclusive, pytest.raises(LogLocked, match="without exclusive"):
                exclusive.list_topics()
    asyncio.run(start_node())
    with connect(path) as exclusive:
        assert append(exclusive) == 2


@pytest.mark.slow
@pytest.mark.cluster
def test_many_directories_need_few_threads_and_descriptors(path):
    program = """
import resource, threading
resource.setrlimit(resource.RLIMIT_NOFILE, (160, 160))
clients = [connect(f"data/{number}") for number in range(30)]
for version in range(2):
    for client in clients:
        assert append(client) == version
        client.table("t").put("key", b"value")
assert len(os.listdir("/proc/self/fd")) < 120
assert threading.active_count() < 25
for client in clients:
    client.close()
assert len(os.listdir("/proc/self/fd")) < 20
"""
    run(program, path)


@contextmanager
def held_once(monkeypatch, kind, name):
    """Keep the next call of a method from returning. Yields an event that is set in that call."""
    method, has_begun, may_end = getattr(kind, name), threading.Event(), threading.Event()

    def held(*arguments, **named):
        monkeypatch.setattr(kind, name, method)
        has_begun.set()
        may_end.wait()
        return method(*arguments, **named)

    monkeypatch.setattr(kind, name, held)
    try:
        yield has_begun
    finally:
        may_end.set()


def write_twice(client):
    """Make work for the key index and for compaction."""
    config = {"key_index": True, "min_compaction_lag_ms": 0, "max_compaction_lag_ms": 1000}
    client.create_topic("t", cleanup="compact", config=config)
    for value in (b"old", b"new"):
        client.append_keyed("t", [("key", value)])


def values(client):
    with client.consumer("t", follow=False) as consumer:
        return [record.value for record in consumer]


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "name"), [(KeyIndex, "advance"), (Compactor, "run")])
def test_long_work_of_one_directory_does_not_hold_up_another(tmp_path, monkeypatch, kind, name):
    for tenant in ("busy", "other"):
        (tmp_path / tenant).mkdir()
        (tmp_path / tenant / "quorumlog.toml").write_text("retention_interval_ms = 100")
    with connect(tmp_path / "busy") as busy, held_once(monkeypatch, kind, name) as has_begun:
        write_twice(busy)
        assert has_begun.wait(60)
        with connect(tmp_path / "other") as other:
            write_twice(other)
            wait_for("compaction", lambda: values(other) == [b"new"])
        assert not is_locked(tmp_path / "other")


async def test_a_node_runs_its_functions_in_order_in_an_executor_with_many_threads():
    pool, done, may_end = ThreadExecutor(4), [], threading.Event()
    share, other = OrderedShare(pool), OrderedShare(pool)

    def first():
        may_end.wait(60)
        done.append("first")

    with closing(pool):
        running = share.run(first)
        waiting = share.run(lambda: done.append("cancelled"))
        failing = share.run(lambda: int("no number"))
        last = share.run(lambda: done.append("last"))
        await other.run(lambda: done.append("other"))
        waiting.cancel()
        may_end.set()
        await last
    assert done == ["other", "first", "last"]
    assert running.done()
    assert isinstance(failing.exception(), ValueError)


@pytest.mark.long
def test_a_callback_that_exits_does_not_end_the_thread_of_the_nodes(path):
    program = """
import logging, threading
logged, has_run = [], threading.Event()
logging.getLogger("asyncio").addFilter(lambda record: logged.append(record.exc_info[0]))

def give_up(future):
    if threading.current_thread() is not threading.main_thread():  # else it was done already
        has_run.set()
        sys.exit("the record is lost")

with connect("north") as north, connect("south") as south:
    north.create_topic("t")
    with north.producer("t") as producer:
        while not has_run.is_set():
            producer.submit(b"a").add_done_callback(give_up)
    assert append(south) == 0
assert set(logged) == {SystemExit}
"""
    run(program, path)


def packages_of_other_programs():
    used = {"quorumlog", "google", "fastcrc", "msgpack", "uvloop", "PyInstaller"}
    installed = importlib.metadata.packages_distributions()
    return [name for name in installed if name.isidentifier() and name not in used]


@pytest.mark.slow
@pytest.mark.cluster
def test_a_program_that_pyinstaller_has_frozen_uses_a_directory(tmp_path):
    program = """
with connect() as client, client.table("t").lock("l"):
    client.create_topic("records", exist_ok=True)
    with client.producer("records") as producer:
        producer.send(b"a")
    print(append(client))
try:
    quorumlog.connect("file:data").list_topics()
except quorumlog.QuorumlogError as error:
    assert "exclusive=1" in str(error), error
else:
    sys.exit("a frozen program has started a process")
"""
    (tmp_path / "program.py").write_text(PRELUDE + program)
    command = [sys.executable, "-m", "PyInstaller", "--log-level=ERROR", "program.py"]
    # The packages of extras and of other tests would take minutes to analyze.
    command += [f"--exclude-module={name}" for name in packages_of_other_programs()]
    environment = {**os.environ, "PYINSTALLER_CONFIG_DIR": str(tmp_path / "cache")}
    subprocess.run(command, cwd=tmp_path, env=environment, timeout=900, check=True)
    for version in ("0\n", "1\n"):
        frozen = [tmp_path / "dist/program/program"]
        assert subprocess.check_output(frozen, cwd=tmp_path, env={}, text=True) == version
