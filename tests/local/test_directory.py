"""The process that serves a directory: its start, its end, and the way to a cluster."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import quorumlog
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.protocol.shared_directory import LOCK_NAME, signature
from support.command_line import succeed
from support.local_nodes import client_of, config_in
from support.waiting import wait_for

pytestmark = pytest.mark.cluster


def is_served(path):
    return SystemDisk().is_locked(f"{path}/{LOCK_NAME}")


@pytest.mark.long
def test_clients_and_commands_share_a_node_that_ends_with_the_last_one(tmp_path):
    path = tmp_path / ("long, " * 30 + "ü")
    with quorumlog.connect(path) as second:
        with quorumlog.connect(path) as first:
            first.create_topic("t")
            serving = signature(path)
            second.append_at("t", 0, 0, [b"a"])
        assert succeed([], "consume", "t", "--from", "0", "--server", f"file:{path}") == "a\n"
        assert succeed([f"file:{path}"], "consume", "t", "--from", "0") == "a\n"
        assert signature(path) == serving
        assert "cygrpc" not in Path(f"/proc/{serving.process}/maps").read_text()
    assert not SystemDisk().is_locked(f"{path}/node.lock")
    wait_for("the end of the process", lambda: not is_served(path))


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP, signal.SIGTERM])
def test_a_client_goes_on_after_a_signal_to_the_serving_processes(tmp_path, number):
    with quorumlog.connect(tmp_path) as client, client.lock("l", ttl_s=100):
        table = client.table("t")
        revision = table.put("k", b"1")
        os.killpg(signature(tmp_path).process_group, number)
        table.put("k", b"2", if_revision=revision)
        assert client.lock("l").try_acquire() is None


def test_a_killed_node_is_replaced_without_a_new_interpreter_or_an_election_timeout(tmp_path):
    (tmp_path / "quorumlog.toml").write_text("election_timeout_ms = 60000")
    with quorumlog.connect(tmp_path) as client:
        client.table("t").put("k", b"1")
        killed = signature(tmp_path)
        os.kill(killed.process, signal.SIGKILL)
        assert client.table("t").get("k").value == b"1"
        assert signature(tmp_path).process != killed.process
        assert signature(tmp_path).process_group == killed.process_group


_POOL = """
import multiprocessing, sys, quorumlog

def count(_):
    with quorumlog.connect("file:data") as client, client.lock("l"):
        table = client.table("t", codec=quorumlog.JSON)
        table.put("n", table.get("n").value + 1)

if __name__ == "__main__":
    table = quorumlog.connect("file:data").table("t", codec=quorumlog.JSON)
    table.put("n", 0)
    with multiprocessing.get_context(sys.argv[1]).Pool(3) as pool:
        pool.map(count, range(12))
    print(table.get("n").value)
"""


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_pool_beside_a_parent_that_never_closes_its_client(tmp_path, method):
    (tmp_path / "program.py").write_text(_POOL)
    assert subprocess.check_output([sys.executable, "program.py", method], cwd=tmp_path) == b"12\n"
    wait_for("the end of the process", lambda: not is_served(tmp_path / "data"))


@pytest.mark.parametrize("kind", ["log", "tables", "file"])
def test_other_data_is_refused_and_left_alone(tmp_path, kind):
    quorumlog.open(tmp_path / "log").close()
    with quorumlog.open_tables(tmp_path / "tables") as tables:
        tables.table("t").put("k", b"")
    (tmp_path / "file").touch()
    before = sorted(tmp_path.rglob("*"))
    text = "must be a directory" if kind == "file" else "quorumlog import"
    with (
        quorumlog.connect(tmp_path / kind) as client,
        pytest.raises(quorumlog.UnusableDirectory, match=text),
    ):
        client.table("t").put("k", b"")
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.slow
def test_settings_are_read_from_the_directory(tmp_path):
    settings = tmp_path / "quorumlog.toml"
    settings.write_text("max_record_byte = 1024")
    with quorumlog.connect(tmp_path) as client:
        with pytest.raises(quorumlog.ConfigError, match="most similar"):
            client.create_topic("t")
        settings.write_text("max_record_bytes = 1024")
        client.create_topic("t")
        with pytest.raises(quorumlog.RecordTooLarge):
            client.append_at("t", 0, 0, [bytes(2000)])


@pytest.mark.slow
async def test_a_directory_becomes_a_node_and_stays_one_once_another_has_joined(tmp_path):
    async def next_record(client):
        async with client.consumer("t", group="g", auto_commit_s=None) as member:
            record = await anext(member)
            await member.commit()
            return record.value

    path = tmp_path / "first"
    async with quorumlog.connect_async(path) as local:
        await local.create_topic("t")
        await local.append_at("t", 0, 0, [b"a", b"b", b"c"])
        assert await next_record(local) == b"a"
        with pytest.raises(quorumlog.LogLocked, match="file:"):
            await quorumlog.Node(config_in(path)).start()
    async with quorumlog.connect_async(path) as local:
        async with client_of(path) as client:
            assert await next_record(client) == b"b"
            with pytest.raises(quorumlog.LogLocked, match="quorumlog://"):
                await local.create_topic("other")
        assert await next_record(local) == b"c"
    async with quorumlog.Node(config_in(path)) as first:
        second = quorumlog.Node(config_in(tmp_path / "second", join=(first.gossip_address,)))
        async with second:
            await second.wait_ready(30)
    for name in ("first", "second"):
        async with quorumlog.connect_async(tmp_path / name) as local:
            with pytest.raises(quorumlog.OwnedByNode, match="several nodes"):
                await local.list_topics()


@pytest.mark.slow
def test_a_directory_in_use_is_backed_up_and_restored(tmp_path):
    with quorumlog.connect(tmp_path / "data") as client:
        client.table("t").put("k", b"v")
        quorumlog.back_up_node(tmp_path / "data", tmp_path / "backup")
    quorumlog.restore_node([tmp_path / "backup"], tmp_path / "restored")
    with quorumlog.connect(tmp_path / "restored") as client:
        assert client.table("t").get("k").value == b"v"


@pytest.mark.slow
def test_the_first_calls_find_no_key_that_has_expired_without_a_node(tmp_path):
    with quorumlog.connect(tmp_path) as client:
        for name in ("read", "written"):
            client.table(name).put("k", b"", ttl_s=0.5)
    time.sleep(0.7)  # the keys must expire while no node runs, so there is no condition to wait for
    with quorumlog.connect(tmp_path) as client:
        assert client.table("read").get("k") is None
        client.table("written").put("k", b"", if_absent=True)


@pytest.mark.slow
def test_a_removed_socket_is_replaced_and_close_resumes_the_node(tmp_path):
    with quorumlog.connect(tmp_path) as first, quorumlog.connect(tmp_path) as second:
        first.create_topic("t")
        (tmp_path / "write.sock").unlink()
        assert second.list_topics()
        os.killpg(signature(tmp_path).process_group, signal.SIGSTOP)
    wait_for("the end of the process", lambda: not is_served(tmp_path))


@pytest.mark.slow
def test_a_partition_that_does_not_open_names_where_its_cause_is(tmp_path):
    with quorumlog.connect(tmp_path) as client:
        client.create_topic("t")
        client.append_at("t", 0, 0, [b"a"])
    next((tmp_path / "groups" / "1").glob("*.log")).unlink()
    with quorumlog.connect(tmp_path) as client:
        client.create_topic("other")
        client.list_topics()  # the node tries to open all partitions
        with (
            quorumlog.connect(tmp_path, request_timeout_s=3) as hasty,
            pytest.raises(quorumlog.Unavailable, match=r"messages\.txt"),
        ):
            hasty.fetch("t", 0, 0)
    assert "partition_damaged" in (tmp_path / "quorumlog-messages.txt").read_text()


@pytest.mark.slow
def test_a_program_without_standard_input(tmp_path):
    program = "import os, quorumlog\nos.close(0)\nwith quorumlog.connect('file:d') as c: c.whoami()"
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)


_FORK_IN_IMPORT = """
import os, signal, sys, threading, quorumlog

importing = threading.Event()

def stall(frame, event, argument):
    if frame.f_globals.get("__name__") == "quorumlog.client.groups.queue":
        importing.set()
        threading.Event().wait()

def first_use():
    sys.settrace(stall)
    quorumlog.connect_async("file:d").queue("t", group="g")

quorumlog.connect("file:d")
threading.Thread(target=first_use, daemon=True).start()
importing.wait()
if not os.fork():
    signal.alarm(30)
    quorumlog.connect_async("file:d").queue("t", group="g")
    os._exit(0)
os._exit(os.wait()[1] != 0)
"""


@pytest.mark.slow
def test_a_fork_while_another_thread_imports_a_part_of_the_client(tmp_path):
    subprocess.run([sys.executable, "-c", _FORK_IN_IMPORT], cwd=tmp_path, check=True)
