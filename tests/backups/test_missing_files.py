"""``log verify`` and ``backup`` compare a directory with what it should contain."""

import json
import re
import shlex
import shutil
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path

import pytest

import quorumlog
from cli.runner import invoke
from quorumlog._base.runtime.system import SystemClock, SystemDisk
from quorumlog.backups.node_files import NodeFiles
from quorumlog.errors import IncompleteLog, UnusableDirectory
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.log.format.records import encode_body
from quorumlog.log.log import Log
from quorumlog.log.segments.segment import DATA_START
from quorumlog.log.state_snapshot import snapshot_index_of
from quorumlog.replication.catch_up.resync import start_resync
from quorumlog.replication.group_list import GroupList
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.types import RaftGroupId, RecordData, Term

pytestmark = pytest.mark.long

ORDERS = "groups/2"


def run(*arguments):
    return invoke(None, *map(str, arguments))


@contextmanager
def opened(path):
    with quorumlog.connect(f"file:{path}?exclusive=1") as client:
        yield client


def send(client, topic, count):
    with client.producer(topic) as producer:
        for _ in range(count):
            producer.send(b"x" * 100)


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    """A store, and copies of it from before ``orders`` existed and from before its last records."""
    root = tmp_path_factory.mktemp("template")
    with opened(root / "data") as client:
        client.create_topic("clicks")
        send(client, "clicks", 3)
    shutil.copytree(root / "data", root / "oldest")
    with opened(root / "data") as client:
        client.create_topic("orders")
        send(client, "orders", 3)
    shutil.copytree(root / "data", root / "older")
    with opened(root / "data") as client:
        send(client, "orders", 3)
    return root


@pytest.fixture
def data(template, tmp_path):
    """With a space, which the advice has to quote."""
    ignored = shutil.ignore_patterns("groups.reserve")
    return shutil.copytree(template / "data", tmp_path / "the data", ignore=ignored)


@pytest.fixture
def nightly(data, tmp_path):
    assert run("backup", data, tmp_path / "night ly").code == 0
    return tmp_path / "night ly"


def remove(path):
    shutil.rmtree(path) if path.is_dir() else path.unlink()


def empty(path):
    for each in path.iterdir():
        remove(each)


def put_back(old, data, name):
    remove(data / name)
    (shutil.copytree if (old / name).is_dir() else shutil.copy)(old / name, data / name)


def flaws_in(path):
    outcome = run("log", "verify", path, "--json")
    document = json.loads(outcome.out)
    assert document["clean"] == (outcome.code == 0)
    findings = (each for log in document["logs"] for each in log["findings"])
    return {each["flaw"] for each in findings if each["severity"] != "note"}


def contents(path):
    return {each: each.read_bytes() for each in path.rglob("*") if each.is_file()}


def follow_advice(message):
    """Run the commands in ``message``, and return their last arguments that are paths."""
    paths = []
    for command in re.findall(r"`quorumlog ([^`]*)`", message):
        arguments = shlex.split(command)
        assert run(*arguments).code == 0, command
        paths.append(Path([each for each in arguments if each.startswith("/")][-1]))
    return paths


def end_of(path):
    with quorumlog.follow(path) as follower:
        return follower.end_offset


@pytest.mark.parametrize(
    ("name", "lose", "flaw"),
    [
        (ORDERS, remove, "missing-log"),
        (ORDERS, empty, "missing-log"),
        ("groups/0", remove, "missing-log"),
        ("groups", remove, "missing-log"),
        ("groups", empty, "missing-log"),
        (f"{ORDERS}/hard-state", remove, "hard-state"),
        ("groups.list", remove, "group-list"),
        ("node.json", remove, "identity"),
    ],
)
def test_verify_finds_what_a_node_has_lost(data, name, lose, flaw):
    assert not flaws_in(data)
    lose(data / name)
    assert flaws_in(data) == {flaw}


@pytest.mark.parametrize(
    ("name", "flaw"), [("groups/0", "metadata"), ("groups.list", "group-list")]
)
def test_verify_finds_an_older_part(template, data, name, flaw):
    put_back(template / "oldest", data, name)
    assert flaws_in(data) == {flaw}


def test_verify_names_a_lost_partition_from_any_path_above_it_and_without_the_list(data):
    remove(data / ORDERS)
    for path in (data.parent, data, data / "groups", data / ORDERS):
        outcome = run("log", "verify", path)
        assert outcome.code == 1
        assert "orders/0" in outcome.out
    assert not flaws_in(data / "groups/1")
    remove(data / "groups.list")
    assert flaws_in(data) == {"missing-log", "group-list"}


def test_verify_and_backup_find_a_loss_on_a_running_node(data, nightly):
    with opened(data):
        assert not flaws_in(data)
        (data / ORDERS).rename(data.parent / "away")
        assert "missing-log" in flaws_in(data)
        assert run("backup", data, nightly).code != 0
        (data.parent / "away").rename(data / ORDERS)
    assert end_of(nightly / ORDERS) == 6


def test_a_restored_directory_knows_its_partitions_before_its_first_start(nightly, tmp_path):
    quorumlog.restore_node([nightly], tmp_path / "new")
    assert not flaws_in(tmp_path / "new")
    remove(tmp_path / "new" / ORDERS)
    assert flaws_in(tmp_path / "new") == {"missing-log"}


def test_a_deletion_is_no_loss_even_if_a_crash_interrupts_it(template, data, nightly):
    with opened(data) as client:
        client.delete_topic("orders")
    GroupList(SystemDisk(), f"{data}/groups").cover(RaftGroupId(2), Term(1))
    shutil.rmtree(data / ORDERS, ignore_errors=True)
    assert not flaws_in(data)
    (data / ORDERS).mkdir()
    shutil.copy(template / "data" / ORDERS / "hard-state", data / ORDERS)
    assert not flaws_in(data)
    assert run("backup", data, nightly).code == 0
    assert not (nightly / ORDERS).exists()


def lose_segments(template, data):
    for each in (data / ORDERS).glob("0*"):
        remove(each)


def restart_with_older(template, data):
    put_back(template / "older", data, ORDERS)
    with opened(data) as client:
        send(client, "orders", 10)


def repaired(lose):
    def accident(template, data):
        lose(data / ORDERS)
        assert run("log", "repair", data, "--yes").code == 0
        with opened(data) as client:
            send(client, "orders", 10)

    return accident


def remove_segments(path):
    for each in (*path.glob("*.log"), *path.glob("*.index")):
        remove(each)


ACCIDENTS = {
    "removed and repaired": repaired(remove),
    "no segments and repaired": repaired(remove_segments),
    "removed": lambda template, data: remove(data / ORDERS),
    "emptied": lambda template, data: empty(data / ORDERS),
    "no segments": lose_segments,
    "recovering": lambda template, data: start_resync(SystemDisk(), f"{data}/{ORDERS}", "rot", 1),
    "older": lambda template, data: put_back(template / "older", data, ORDERS),
    "older and continued": restart_with_older,
    "older node": lambda template, data: [
        put_back(template / "oldest", data, name) for name in ("groups", "groups.list")
    ],
}


@pytest.mark.parametrize("accident", ACCIDENTS)
def test_a_backup_keeps_the_last_copy_and_its_advice_works(template, data, nightly, accident):
    before = contents(nightly)
    ACCIDENTS[accident](template, data)
    refused = run("backup", data, nightly, "--allow-missing")
    assert refused.code != 0
    assert "orders/0" in refused.err
    assert contents(nightly) == before
    restored, new = follow_advice(refused.err)
    assert end_of(restored) == 6
    assert end_of(new / "groups/1") == 3


@pytest.mark.parametrize("name", ["groups", "node.json"])
def test_a_missing_mount_does_not_replace_a_backup(data, nightly, name):
    before = contents(nightly)
    remove(data / name)
    refused = run("backup", data, nightly)
    assert refused.code != 0
    assert f"`quorumlog log verify '{data}'`" in refused.err
    assert contents(nightly) == before


def test_a_first_backup_names_a_lost_partition_and_so_does_its_restore(data, tmp_path):
    remove(data / ORDERS)
    outcome = run("backup", data, tmp_path / "first", "--json")
    document = json.loads(outcome.out)
    assert (outcome.code, document["complete"], document["missing"]) == (1, False, ["orders/0"])
    assert flaws_in(tmp_path / "first") == {"missing-log"}
    with pytest.raises(UnusableDirectory, match="orders/0"):
        quorumlog.restore_node([tmp_path / "first"], tmp_path / "new")


@pytest.mark.parametrize(
    ("name", "lose", "flaw"),
    [
        (ORDERS, remove, "missing-log"),
        (ORDERS, empty, "missing-log"),
        ("backup.json", remove, "manifest"),
    ],
)
def test_verify_compares_a_backup_with_its_manifest(data, nightly, name, lose, flaw):
    assert not flaws_in(nightly)
    lose(nightly / name)
    assert flaws_in(nightly) == {flaw}
    if name == ORDERS:
        assert run("backup", data, nightly).code == 0
        assert not flaws_in(nightly)


def test_verify_of_a_damaged_backup_names_the_command_for_a_new_one(nightly):
    (segment,) = (nightly / ORDERS).glob("*.log")
    segment.write_bytes(segment.read_bytes().replace(b"xxxx", b"xxxy"))
    (line,) = (it for it in run("log", "verify", nightly).out.splitlines() if "new one" in it)
    (new,) = follow_advice(line)
    assert not flaws_in(new)


def test_a_worker_that_is_gone_is_found_by_the_metadata(data, tmp_path):
    disk, clock = SystemDisk(), SystemClock()
    worker = NodeFiles(disk, str(data), clock, None).load_identity().node_id + "+1-abc"
    node = metadata_pb2.Node(id=worker, name="a/1", address="a:1", version=quorumlog.__version__)
    topic = metadata_pb2.CreateTopic(name="far", partitions=1, replicas=1, candidates=[worker])
    log = Log.open(disk, f"{data}/groups/0", LogConfig(), clock, is_complete=True)
    for command in ({"register_node": {"node": node}}, {"create_topic": topic}):
        draft = Draft.of(metadata_pb2.Command(**command).SerializeToString(), kind=Kind.COMMAND)
        log.append([draft.stamp(log.next_index, log.last_term, 0, log.last_timestamp_ms)])
    log.close()
    assert "far/0" in run("log", "verify", data).out
    with pytest.raises(quorumlog.UnusableDirectory, match="far/0"):
        quorumlog.back_up_node(data, tmp_path / "backup")
    copied = quorumlog.back_up_node(data, tmp_path / "backup", allow_missing=True)
    assert copied.missing == ("far/0",)


def test_dump_and_restore_name_the_records_that_are_not_known_to_be_committed(data, tmp_path):
    def restore(name):
        assert run("backup", data, tmp_path / "backup").code == 0
        return run("restore", tmp_path / "backup", "--partition", "orders/0", tmp_path / name).out

    assert "unconfirmed" not in restore("before")
    with closing(Log.open(SystemDisk(), f"{data}/{ORDERS}", LogConfig(), SystemClock())) as log:
        draft = Draft.of(encode_body([RecordData(b"new")]), 1)
        log.append([draft.stamp(log.next_index, log.last_term + 1, 6, log.last_timestamp_ms)])
    assert end_of(data / ORDERS) == 7  # no other node could replace it
    identity = json.loads((data / "node.json").read_text())
    identity["voters"].append({"node_id": "b", "name": "b", "address": "127.0.0.1:1"})
    (data / "node.json").write_text(json.dumps(identity))
    assert end_of(data / ORDERS) == 6
    for kind in ("--batches", "--records"):
        *lines, last = run("log", "dump", data / ORDERS, kind).out.splitlines()
        assert "unconfirmed" in last
        assert "unconfirmed" not in "".join(lines)
        *_, last = run("log", "dump", data / ORDERS, kind, "--json").out.splitlines()
        assert json.loads(last)["unconfirmed"]
    assert "unconfirmed: offsets [6, 7)" in restore("after")


def fill(path, count):
    with quorumlog.open(path, segment_bytes=1024) as log:
        for _ in range(count):
            log.append(b"x" * 100)


def replace_by_longer(path):
    empty(path)
    fill(path, 40)


def replace_by_shorter(path):
    empty(path)
    fill(path, 5)


def repair_with_gap(path):
    segment = sorted(path.glob("*.log"))[1]
    raw = bytearray(segment.read_bytes())
    raw[DATA_START + 100] ^= 1
    segment.write_bytes(raw)
    assert run("log", "repair", path, "--yes").code == 0


@pytest.mark.parametrize("accident", [replace_by_longer, replace_by_shorter, repair_with_gap])
def test_the_backup_of_an_embedded_log_keeps_records_that_the_log_has_lost(tmp_path, accident):
    live, copy = tmp_path / "live", tmp_path / "copy"
    fill(live, 20)
    quorumlog.backup(live, copy)
    accident(live)
    with quorumlog.open(live) as log, pytest.raises(UnusableDirectory) as refused:
        log.backup(copy)
    restored, new = follow_advice(str(refused.value))
    with quorumlog.follow(restored) as follower:
        assert len(list(follower.read())) == 20
    quorumlog.backup(live, new)


def test_a_backup_keeps_a_first_segment_that_is_lost_with_the_files_that_name_it(tmp_path):
    """A power cut can take the list and the index, which are never synced."""
    live, copy = tmp_path / "live", tmp_path / "copy"
    fill(live, 20)
    quorumlog.backup(live, copy)
    first = min(live.glob("*.log"))
    for path in (first, first.with_suffix(".index"), live / "segments.list"):
        remove(path)
    with pytest.raises(UnusableDirectory, match=r"the offsets \[0, \d+\) are missing"):
        quorumlog.backup(live, copy)


@pytest.mark.parametrize("which", [0, -1], ids=["first", "last"])
@pytest.mark.parametrize("is_open", [False, True], ids=["closed", "open"])
def test_no_tool_passes_over_a_missing_segment_at_either_end(tmp_path, which, is_open):
    live = tmp_path / "live"
    fill(live, 20)
    with closing(quorumlog.open(live)) if is_open else nullcontext():
        segment = sorted(live.glob("*.log"))[which]
        segment.rename(tmp_path / "away")
        remove(segment.with_suffix(".index"))
        assert flaws_in(live)
        assert run("log", "dump", live).code == 1
        with pytest.raises(IncompleteLog):
            quorumlog.backup(live, tmp_path / "copy")
        (tmp_path / "away").rename(segment)


def test_a_backup_that_has_lost_its_end_is_neither_clean_nor_restored(tmp_path):
    live, copy = tmp_path / "live", tmp_path / "copy"
    fill(live, 20)
    quorumlog.backup(live, copy)
    segment = max(copy.glob("*.log"))
    for each in (segment, segment.with_suffix(".index"), copy / "segments.list"):
        remove(each)
    assert flaws_in(copy) == {"missing-end"}
    with pytest.raises(IncompleteLog):
        quorumlog.restore(copy, tmp_path / "restored")


def test_verify_finds_the_replica_of_another_node(data, tmp_path):
    with opened(tmp_path / "other") as client:
        for topic in ("clicks", "orders"):
            client.create_topic(topic)
        send(client, "orders", 6)
    put_back(tmp_path / "other", data, ORDERS)
    assert "identity" in flaws_in(data)


def test_verify_finds_metadata_without_its_snapshot(nightly, tmp_path):
    """The log of restored metadata begins after a snapshot."""
    data, copy = tmp_path / "new", tmp_path / "copy"
    quorumlog.restore_node([nightly], data)
    quorumlog.back_up_node(data, copy)
    for path in (data, copy):
        assert not flaws_in(path)
        for snapshot in (path / "groups/0").iterdir():
            if snapshot_index_of(snapshot.name) is not None:
                remove(snapshot)
        assert "state-snapshot" in flaws_in(path)


def test_a_partition_in_a_backup_that_ends_before_its_manifest_is_found(template, data, nightly):
    put_back(template / "older", nightly, ORDERS)
    assert "missing-end" in flaws_in(nightly)
    assert run("restore", nightly, data.parent / "new").code == 1
    assert run("backup", data, nightly).code == 0
    assert not flaws_in(nightly)
    assert end_of(nightly / ORDERS) == 6


def test_an_old_repair_does_not_make_compaction_a_loss(tmp_path):
    """The manifests of release 0.4 do not list the repairs."""
    live, copy = tmp_path / "live", tmp_path / "copy"
    with quorumlog.open(live, segment_bytes=1024) as log:
        for _ in range(20):
            log.append(b"x" * 100, key=b"key")
    (live / "removed-20200101T000000Z").mkdir()
    quorumlog.backup(live, copy)
    manifest = json.loads((copy / "backup.json").read_text())
    del manifest["log"]["repairs"]
    (copy / "backup.json").write_text(json.dumps(manifest))
    compaction = quorumlog.Compaction(min_dirty_ratio=0)
    with quorumlog.open(live, segment_bytes=1024, compaction=compaction) as log:
        log.housekeep()
        log.backup(copy)
    with quorumlog.follow(copy) as follower:
        assert len(list(follower.read())) < 20
