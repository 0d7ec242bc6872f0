"""This release converts the SQLite indexes that releases 0.2 to 0.6 have written.

Whichever release has an event store writes to it, and compares its reads with a scan.
"""

import os
import subprocess
import sys

import pytest

import quorumlog
from quorumlog.eventstore import NewEvent
from quorumlog.log.key_index.runs.rows import LABEL, name_of
from quorumlog.log.key_index.versions import label_of
from support.scanned_stores import TOPIC, WAIT_S
from support.store_lives import LIVES
from support.store_program import use_small_runs
from support.waiting import wait_for
from upgrade.release import RELEASE_0_6, RELEASES, environment_of

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(600)]

each_kind = pytest.mark.parametrize("kind", LIVES, ids=["bare", "directory", "three_nodes"])


@pytest.fixture(autouse=True)
def small_runs(monkeypatch):
    use_small_runs(monkeypatch.setattr)


def files(life, pattern):
    return sorted(life.data.rglob(pattern))


def use(life):
    life.scanned.write()
    life.scanned.check()


def finish_conversion(life):
    use(life)
    wait_for("the conversion", lambda: not files(life, "*.sqlite*"), WAIT_S)


@each_kind
def test_a_scavenged_store_of_release_0_6_gives_the_same_answers(kind, tmp_path):
    with LIVES[kind](tmp_path, seed=1) as life:
        life.work_with_0_6(scavenges=True)
        assert files(life, "*.sqlite")
        life.open()
        life.scanned.check(everything=True)
        finish_conversion(life)
        life.downgrade()
        life.scanned.check(everything=True)


@pytest.mark.parametrize("kind", ["bare", "directory"])
def test_a_kill_at_any_time_of_the_conversion_loses_nothing(kind, tmp_path):
    with LIVES[kind](tmp_path, seed=3) as life:
        life.work_with_0_6(scavenges=True)
        kills = 0
        while files(life, "*.sqlite"):
            kills += 1
            life.work_elsewhere(last_step=kills**2)
        assert kills > 1
        life.open()
        life.scanned.continue_after_kill()
        life.scanned.check(everything=True)


_COUNTING_LOG = """
import os, sqlite3, sys, time, quorumlog
with quorumlog.open(sys.argv[1], segment_bytes=1024) as log:
    for number in range(40):
        log.append(b"v", key=b"%d" % (number % 2))
log = quorumlog.open(sys.argv[1], segment_bytes=1024, key_index=True)
index = sqlite3.connect(f"{sys.argv[1]}/keys.sqlite")
while index.execute("SELECT count(*) FROM entries").fetchall() != [(40,)]:
    time.sleep(0.05)
index.close()
log.delete_before(30)
assert [record.version for record in log.read_key(b"0")] == [15, 16, 17, 18, 19]
if sys.argv[2] == "killed":
    os._exit(0)
log.close()
"""


@pytest.mark.parametrize("end", ["closed", "killed"])
@pytest.mark.parametrize("release", [(0, minor) for minor in range(2, 7)], ids=str)
def test_versions_that_only_the_old_index_has_are_kept(release, end, tmp_path):
    command = [sys.executable, "-c", _COUNTING_LOG, tmp_path, end]
    subprocess.run(command, env=os.environ | environment_of(RELEASES[release]), check=True)
    for _ in ("converts", "has converted"):
        with quorumlog.open(tmp_path, key_index=True) as log:
            assert [record.version for record in log.read_key(b"0")] == [15, 16, 17, 18, 19]
        assert not list(tmp_path.glob("keys.sqlite*"))


_UPLOADING_NODE = """
import os, pathlib, sys, time, quorumlog
data = pathlib.Path(sys.argv[1])
with quorumlog.connect(f"file:{data}?exclusive=1") as client:
    client.create_topic("t", segment_bytes=65536)
    with client.producer("t") as producer:
        for number in range(40):
            producer.send(os.urandom(20_000), key=b"%d" % (number % 2))
    client.alter_topic("t", config={"key_index": True})
    client.append_keyed("t", [(b"deleted", b"secret")])
    client.append_keyed("t", [(b"deleted", None)])
    client.truncate_key("t", b"1", 18)
    client.delete_before("t", 0, 10)
    assert [record.version for record in client.read_key("t", b"0")] == list(range(5, 20))
    client.alter_topic("t", config={"local_retention_ms": 100})
    while min(int(path.stem) for path in data.glob("groups/1/*.log")) < 30:
        time.sleep(0.1)
"""


def test_the_conversion_reads_the_records_that_only_the_bucket_has(tmp_path):
    data, bucket = tmp_path / "data", tmp_path / "bucket"
    data.mkdir()
    bucket.mkdir()
    settings = f"object_storage = {str(bucket)!r}\nretention_interval_ms = 100\n"
    (data / "quorumlog.toml").write_text(settings)
    command = [sys.executable, "-c", _UPLOADING_NODE, data]
    subprocess.run(command, env=os.environ | environment_of(RELEASE_0_6), check=True)
    assert list(data.rglob("*.sqlite"))
    for mode in ("ro", "rw", "rw"):
        with quorumlog.connect(data, exclusive=True, mode=mode) as client:
            assert [each.version for each in client.read_key("t", b"0")] == [*range(5, 20)]
            assert [each.version for each in client.read_key("t", b"1")] == [18, 19]
            assert list(client.list_keys("t")) == [b"0", b"1"]
        assert bool(list(data.rglob("*.sqlite"))) == (mode == "ro")


@pytest.mark.parametrize("encrypts", [False, True], ids=["plain", "encrypted"])
@pytest.mark.parametrize("kind", LIVES)
def test_only_unencrypted_files_show_types_correlation_ids_and_subjects(kind, encrypts, tmp_path):
    """Release 0.6 writes events of the type "shipped"."""
    texts = {b"shipped", b"diagnosed", b"request-4711", b"patient-7"}
    # Runs have checksums of the texts, with which a guess could be confirmed.
    checksums = {
        name_of(LABEL, label_of("type", b"shipped")),
        name_of(LABEL, label_of("correlation-id", b"request-4711")),
    }
    subject_keys = tmp_path / "subjects"

    def readable():
        contents = [path.read_bytes() for path in files(life, "*") if path.is_file()]
        return {each for each in texts | checksums if any(each in content for content in contents)}

    def append(store):
        for _ in range(3):
            event = NewEvent("", "diagnosed", correlation_id="request-4711", subject="patient-7")
            store.append("ward", event)
        assert len(list(store.read_all(correlation_id="request-4711"))) == len(store.load("ward"))

    def append_and_close():
        if kind == "bare":
            life.close()
            with quorumlog.open_event_store(
                life.data, keys=life.keys, subject_keys=subject_keys
            ) as store:
                append(store)
        else:
            with life.owner.event_store(TOPIC, subject_keys=subject_keys) as store:
                append(store)
            life.close()

    with LIVES[kind](tmp_path, seed=4, encrypts=encrypts) as life:
        life.work_with_0_6()
        life.open()
        wait_for("the conversion", lambda: not files(life, "*.sqlite*"), WAIT_S)
        append_and_close()
        assert readable() == (set() if encrypts else texts | checksums)
