"""``log verify`` compares the key index with the log, and ``log repair`` removes a wrong one."""

import json
import re
import shlex
import shutil
from contextlib import contextmanager
from dataclasses import replace

import pytest

import quorumlog
from cli.runner import invoke
from quorumlog.eventstore import EventStore, NewEvent
from quorumlog.log.inspection import key_index_check, repair
from quorumlog.log.key_index.runs.store import RunKeyStore
from quorumlog.log.writing.compacted_file import CompactedFile

pytestmark = pytest.mark.long

both_kinds = pytest.mark.parametrize("kind", ["bare", "directory"])


@pytest.fixture
def kind():
    return "bare"


@pytest.fixture
def path(tmp_path):
    return tmp_path / "my data"


@contextmanager
def bare_log(path, **options):
    compaction = quorumlog.Compaction(min_dirty_ratio=0, keeps_history=True)
    settings = {"key_index": True, "segment_bytes": 4096, "compaction": compaction}
    with quorumlog.open(path, **settings | options) as log:
        yield log


@pytest.fixture
def opened(kind, path):
    @contextmanager
    def opened(**options):
        if kind == "bare":
            with bare_log(path, **options) as log:
                yield EventStore(log)
            return
        with quorumlog.connect(path, exclusive=True) as client:
            config = {"key_index": True, "segment_bytes": 65_536}
            client.create_topic("hotel", config=config, exist_ok=True)
            yield client.event_store("hotel")

    return opened


def fill(store):
    for stream, data in [("left", "a"), ("room", "booked"), ("room", "checked-in"), ("cut", "a")]:
        store.append(stream, NewEvent(data, "noted"))
    store.append("cut", NewEvent("b", "noted"))
    store.delete("left")
    store.truncate("cut", 1)
    for number in range(3):
        store.append(f"guest-{number}", NewEvent("x" * 40_000, "noted"))
    assert len(list(store.list_streams())) == 5  # which fills the index


def destroy_event(path):
    [segment] = [each for each in path.rglob("*.log") if b"checked-in" in each.read_bytes()]
    segment.write_bytes(segment.read_bytes().replace(b"checked-in", b"checked-\0\0"))


@contextmanager
def index_put_back(path):
    runs = {run: run.read_bytes() for run in path.rglob("*.run")}
    assert runs
    yield
    for run in path.rglob("*.run"):
        run.unlink()
    for run, content in runs.items():
        run.parent.mkdir(exist_ok=True)
        run.write_bytes(content)


def log_command(*arguments):
    return invoke(None, "log", *map(str, arguments))


def findings(path, *flags):
    document = json.loads(log_command("verify", path, "--json", *flags).out)
    return [finding for log in document["logs"] for finding in log["findings"]]


def follow_advice(path, *flags):
    """Run the commands that ``verify`` and the plan print."""
    outcome = log_command("verify", path, *flags)
    assert "repairable: key-index: " in outcome.out
    for _ in range(2):
        assert outcome.code == 1
        [command] = re.findall("`quorumlog log (.*)`", outcome.out)
        outcome = log_command(*shlex.split(command))
        assert "these repairs lose no records\n  remove the key index" in outcome.out
    assert outcome.code == 0
    assert findings(path, *flags) == []


def check_continues(store, stream, values):
    loaded = store.load(stream)
    assert [event.data for event in loaded.events] == values
    appended = store.append(stream, NewEvent("next", "noted"), expected=loaded.version)
    assert appended.version == len(values)


@both_kinds
def test_an_index_with_deleted_streams_is_clean_and_stays(opened, path):
    with opened() as store:
        fill(store)
    runs = {run: run.read_bytes() for run in path.rglob("*.run")}
    assert findings(path) == []
    assert log_command("repair", path, "--yes").code == 0
    assert runs
    assert {run: run.read_bytes() for run in path.rglob("*.run")} == runs


@both_kinds
def test_a_stream_continues_after_a_repair_has_given_up_its_newest_event(opened, path):
    with opened() as store:
        fill(store)
    destroy_event(path)
    assert "remove the key index" in log_command("repair", path).out
    logs = json.loads(log_command("repair", path, "--yes", "--json").out)["logs"]
    actions = [action["action"] for log in logs for action in log["actions"]]
    assert (actions[:2], actions.count("RemoveKeyIndex")) == (["RemoveKeyIndex", "Rewrite"], 1)
    assert not list(path.rglob("*.run"))
    with opened() as store:
        check_continues(store, "room", ["booked"])
    assert findings(path) == []


@both_kinds
def test_the_index_is_gone_before_a_repair_changes_a_segment(opened, path, monkeypatch):
    with opened() as store:
        fill(store)
    destroy_event(path)
    runs = []
    monkeypatch.setattr(repair, "replace_segments", lambda *_: runs.append([*path.rglob("*.run")]))
    log_command("repair", path, "--yes")
    assert runs == [[]]


@both_kinds
def test_an_index_that_an_earlier_repair_has_left_is_found_and_removed(opened, path):
    with opened() as store:
        fill(store)
    destroy_event(path)
    with index_put_back(path):
        log_command("repair", path, "--yes")
    [finding] = [each for each in findings(path) if each["severity"] != "note"]
    assert (finding["flaw"], finding["found"]) == ("key-index", "entries without one: 1")
    follow_advice(path)
    with opened() as store:
        check_continues(store, "room", ["booked"])


def test_the_index_of_a_replica_that_has_lost_all_files_is_removed(path):
    with quorumlog.connect(path, exclusive=True) as client:
        fill(client.event_store("hotel"))
    shutil.rmtree(path / "groups/1")
    assert list(path.rglob("*.run"))
    assert log_command("repair", path, "--yes").code == 0
    assert not list(path.rglob("*.run"))


def with_entry(changes, **fields):
    key, entry = changes.entries[0]
    return replace(changes, entries=[(key, entry._replace(**fields))])


WRONG_CHANGES = {
    "a record without one": lambda it: replace(it, entries=[]),
    "entries without one: 1": lambda it: replace(
        it, entries=[*it.entries, (b"other", it.entries[0][1])]
    ),
    "another one": lambda it: with_entry(it, version=7),
    "a record without its id": lambda it: replace(it, record_ids=[]),
    "ids without one: 1": lambda it: replace(it, record_ids=[*it.record_ids, (b"other", 0)]),
}


@pytest.mark.parametrize("found", WRONG_CHANGES)
def test_each_kind_of_difference_is_found(opened, path, found, monkeypatch):
    write = RunKeyStore.write
    with monkeypatch.context() as patches, opened() as store:
        patches.setattr(
            RunKeyStore, "write", lambda self, it, at: write(self, WRONG_CHANGES[found](it), at)
        )
        store.append("room", NewEvent("booked", "noted"))
        list(store.list_streams())
    assert [each["found"] for each in findings(path)] == [found]
    assert findings(path, "--fast") == []
    follow_advice(path)


def test_a_lost_truncation_is_found(opened, path, monkeypatch):
    with opened() as store:
        fill(store)
    monkeypatch.setattr(key_index_check, "truncation_of", lambda body: None)
    assert [each["offsets"] for each in findings(path)] == [[3, 4]]


@pytest.mark.parametrize("flags", [(), ("--fast",)])
def test_corruption_in_any_block_of_a_run_is_found(opened, path, flags):
    with opened() as store:
        store.append("long", *[NewEvent("", "noted") for _ in range(600)])
        list(store.list_streams())
    [run] = path.glob("*.run")
    intact = run.read_bytes()
    for at in [10, *range(100, len(intact), 3000), len(intact) - 1]:
        run.write_bytes(intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :])
        assert [each["flaw"] for each in findings(path, *flags)] == ["key-index"], at
    follow_advice(path)


def test_an_index_that_is_behind_or_ahead_of_the_log_is_clean(opened, path, tmp_path):
    with opened() as store:
        store.append("left", NewEvent("a", "noted"))
        list(store.list_streams())
    earlier = shutil.copytree(path, tmp_path / "earlier")
    with index_put_back(path):
        with opened() as store:
            fill(store)
        for run in path.glob("*.run"):
            shutil.copy(run, earlier)
    assert findings(path) == findings(earlier) == []


def test_an_index_that_has_missed_a_compaction_is_found(opened, path):
    with opened() as store:
        fill(store)
    with index_put_back(path), bare_log(path) as log:
        log.housekeep()
    assert [each["found"] for each in findings(path)] == ["ids without one: 2"]


@pytest.mark.parametrize("keeps_history", [False, True])
def test_an_index_is_clean_during_and_after_a_compaction(opened, path, keeps_history, monkeypatch):
    compaction = quorumlog.Compaction(min_dirty_ratio=0, keeps_history=keeps_history)
    with opened() as store:
        fill(store)
    during = []
    finish = CompactedFile.finish

    def verify_first(*arguments):
        during.extend(each for each in findings(path) if each["file"] == str(path))
        during.append("verified")
        finish(*arguments)

    monkeypatch.setattr(CompactedFile, "finish", verify_first)
    with bare_log(path, compaction=compaction) as log:
        log.housekeep()
    assert set(map(str, during)) == {"verified"}
    assert findings(path) == []


def test_a_compaction_during_the_check_is_no_corruption(opened, path, monkeypatch):
    with opened() as store:
        fill(store)
    compare = key_index_check._compare
    with bare_log(path) as log:
        monkeypatch.setattr(
            key_index_check, "_compare", lambda *it: (log.housekeep(), compare(*it))
        )
        assert [(it["severity"], it["flaw"]) for it in findings(path)] == [("note", "not-checked")]


def test_records_from_before_the_index_and_before_the_start_are_clean(path):
    with bare_log(path, key_index=False, compaction=None) as log:
        for key in (b"a", b"b", b"b", None):
            log.append(b"value", key=key)
    with bare_log(path) as log:
        assert log.newest(b"b").version == 1
        log.delete_before(1)
        log.append(b"again", key=b"a")
        assert log.newest(b"a").version == 0
    assert findings(path) == []


def test_an_encrypted_index_is_checked_only_with_its_keys(opened, path, tmp_path):
    keys = str(tmp_path / "keys.toml")
    log_command("new-key", keys)
    with opened(keys=keys) as store:
        fill(store)
    [run] = path.glob("*.run")
    run.write_bytes(run.read_bytes()[:200] + b"\0\0\0\0" + run.read_bytes()[204:])
    assert {each["flaw"] for each in findings(path)} == {"not-checked"}
    assert log_command("repair", path, "--yes").code == 0
    assert run.exists()
    follow_advice(path, "--keys", keys)


def test_corruption_of_the_key_name_and_the_salt_is_not_taken_for_encryption(opened, path):
    with opened() as store:
        fill(store)
    [run] = path.glob("*.run")
    content = bytearray(run.read_bytes())
    content[14], content[40] = 0x40, 1
    run.write_bytes(content)
    assert [each["severity"] for each in findings(path)] == ["repairable"]
    follow_advice(path)
