"""Release 0.6 and this one use an event store in turn, during and after its index is converted.

Whichever has the store writes to it, and compares its reads with a scan.
"""

import os
import shutil
import subprocess

import pytest

import quorumlog
from quorumlog.eventstore import NewEvent
from quorumlog.log.key_index.runs.rows import LABEL, name_of
from quorumlog.log.key_index.versions import label_of
from support.command_line import COMMAND
from support.scanned_stores import TOPIC, WAIT_S, ScannedStore, opened
from support.store_lives import LIVES, conversion_held_at
from support.store_program import use_small_runs
from support.waiting import wait_for
from upgrade.release import RELEASE_0_6, environment_of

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


def run_0_6(*arguments):
    subprocess.run([*COMMAND, *arguments], env=os.environ | environment_of(RELEASE_0_6), check=True)


def verify_and_back_up_with_0_6(life, kind):
    data = life.cluster.nodes[0].data if kind == "cluster" else life.data
    backup, restored = life.root / "backup", life.root / "restored"
    run_0_6("log", "verify", data)
    run_0_6("backup", data, backup)
    if kind == "cluster":
        run_0_6("log", "verify", backup)
    else:
        run_0_6("restore", backup, restored)
        with opened(life.address.replace(str(data), str(restored))) as (store, owner):
            ScannedStore(store, owner, life.journal, life.rng).check()
        shutil.rmtree(restored)
    shutil.rmtree(backup)


@each_kind
def test_the_old_index_serves_until_the_conversion_ends(kind, tmp_path):
    """An index that is discarded loses its file. So as long as that exists, no call has waited for
    a new index."""
    with LIVES[kind](tmp_path, seed=1) as life:
        life.work_with_0_6(scavenges=True)
        old = files(life, "*.sqlite")
        assert old
        with conversion_held_at(0):
            life.open()
            life.scanned.check(everything=True)
            use(life)
            assert not files(life, "*.run")
        with conversion_held_at(life.scanned.history.end // 2):
            life.restart()
            wait_for("the first run", lambda: files(life, "*.run"), WAIT_S)
            for step in (life.follow, life.crash, life.restart):
                step()
                use(life)
            assert files(life, "*.sqlite") == old
        life.restart()
        finish_conversion(life)
        life.scanned.check(everything=True)


@each_kind
def test_a_downgrade_works_during_and_after_the_conversion(kind, tmp_path):
    with LIVES[kind](tmp_path, seed=2) as life:
        life.work_with_0_6()
        with conversion_held_at(150):
            life.open()
            use(life)
            wait_for("the first run", lambda: files(life, "*.run"), WAIT_S)
            life.close()
        assert files(life, "*.sqlite")
        for _ in ("during", "after"):
            with life.closed():
                assert files(life, "*.positions")
                verify_and_back_up_with_0_6(life, kind)
                life.work_with_0_6(scavenges=True)
            finish_conversion(life)
            life.scanned.check(everything=True)


@pytest.mark.parametrize("kind", ["bare", "directory"])
def test_a_kill_at_any_time_of_the_conversion_loses_nothing(kind, tmp_path):
    with LIVES[kind](tmp_path, seed=3) as life:
        life.work_with_0_6(scavenges=True)
        kills = 0
        while files(life, "*.sqlite"):
            kills += 1
            life.work_elsewhere(last_step=3 * kills**2)
            with conversion_held_at(0):
                life.open()
                life.scanned.continue_after_kill()
                life.scanned.check()
                life.close()
        assert kills > 1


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
        with conversion_held_at(0):
            life.open()
            append_and_close()
        assert readable() == (set() if encrypts else texts)
        life.open()
        wait_for("the conversion", lambda: not files(life, "*.sqlite*"), WAIT_S)
        append_and_close()
        assert readable() == (set() if encrypts else texts | checksums)
