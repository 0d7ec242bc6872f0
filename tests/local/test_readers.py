"""A directory of another user: root writes as that user, and others only read."""

import os
import shutil
import signal
from contextlib import contextmanager

import pytest
from hypothesis import given
from hypothesis import strategies as st

import quorumlog
from quorumlog._base.runtime.memory_disk import MemoryDisk
from quorumlog.eventstore import NewEvent
from quorumlog.protocol.shared_directory import signature
from support.shared_directories import WITHOUT_CAPABILITIES, directory_of, program_on
from support.waiting import wait_for

OWNER = 54321


@pytest.fixture
def path():
    with directory_of(OWNER) as directory:
        yield directory


@contextmanager
def reader_of(path):
    """Of an error, it returns only the type."""
    with program_on(path, *WITHOUT_CAPABILITIES) as evaluate:
        yield lambda expression: evaluate(expression).partition(": ")[0]


@pytest.mark.slow
def test_a_reader_reads_records_in_object_storage_and_does_not_change_the_bucket(path, tmp_path):
    original, bucket = tmp_path / "original", tmp_path / "bucket"

    def objects():
        return {each: each.stat().st_mtime_ns for each in bucket.rglob("*")}

    def is_uploaded():
        with quorumlog.follow(original / "groups/1") as log:
            return log.start_offset == 1

    original.mkdir()
    bucket.mkdir()
    settings = f'object_storage = "{bucket}"\nretention_interval_ms = 100\n'
    (original / "quorumlog.toml").write_text(settings)
    with quorumlog.connect(f"file:{original}") as client:
        client.create_topic("old", config={"local_retention_ms": 100})
        with client.producer("old") as producer:
            producer.send(b"uploaded")
        wait_for("the upload", is_uploaded)
    shutil.copytree(original, path, dirs_exist_ok=True)
    for each in path.rglob("*"):
        os.chown(each, OWNER, OWNER)
    before = objects()
    with reader_of(path) as reader:
        assert (
            reader("[it.value for it in client.consumer('old', follow=False)]") == "[b'uploaded']"
        )
    assert objects() == before


def write(client, number):
    client.event_store("events").append("s", NewEvent(number, "counted"))
    client.table("t").put("k", b"%d" % number)


@pytest.mark.slow
def test_a_reader_sees_each_write_while_writers_come_and_go(path):
    def check(number):
        assert reader("[each.data for each in store.load('s')]") == str([*range(number + 1)])
        assert reader("table.get('k').value") == f"b'{number}'"
        assert reader("table.put('k', b'')") == "PermissionDenied"
        assert reader("client.delete_topic('events')") == "PermissionDenied"

    with reader_of(path) as reader:
        assert reader("client.list_topics()") == "UnusableDirectory"
        with quorumlog.connect(path) as client:
            write(client, 0)
            assert client.cluster_status().nodes
            os.killpg(signature(path).process_group, signal.SIGKILL)
        check(0)
        with quorumlog.connect(path) as client:
            write(client, 1)
        check(1)
        with quorumlog.connect(path) as client:
            write(client, 2)
            check(2)
            assert (path / "write.sock").stat().st_mode & 0o777 == 0o200
        check(2)
    assert {each.stat().st_uid for each in path.rglob("*")} == {OWNER}


@pytest.mark.slow
def test_a_reader_alone_gives_out_no_offsets(path):
    with quorumlog.connect(path) as client:
        client.table("t").put("k", b"", ttl_s=0.5)
    with reader_of(path) as reader:
        end = int(reader("client.offsets('t')[0].end"))
        assert reader(f"len(client.fetch('t', 0, {end}, max_wait_s=1.5))") == "0"


@pytest.mark.slow
def test_a_user_that_cannot_read_the_files_cannot_ask_the_node(path):
    os.umask(0o077)
    with quorumlog.connect(path) as client, reader_of(path) as reader:
        write(client, 0)
        assert (path / "read.sock").stat().st_mode & 0o777 == 0o200
        assert reader("table.get('k')") == "UnusableDirectory"


_POSITIONS = st.integers(0, 100_000) | st.sampled_from([32_767, 32_768, 65_536])


@pytest.mark.long
@given(st.lists(st.tuples(_POSITIONS, st.none() | _POSITIONS), max_size=8), _POSITIONS)
def test_a_copy_in_memory_behaves_like_its_bytes(changes, start):
    original = bytes(range(1, 252)) * 300
    disk, model = MemoryDisk(), bytearray(original)
    disk.add_copy("f", len(original), lambda at, size: original[at : at + size])
    file = disk.open("f")
    for at, size in changes:
        model = model.ljust(at, b"\0")
        if size is None:
            file.truncate(at)
            del model[at:]
        else:
            file.write_at(at, [data := original[7 : 7 + size]])
            model[at : at + len(data)] = data
    assert (file.size_bytes(), file.read_at(start, 1 << 20)) == (len(model), model[start:])
