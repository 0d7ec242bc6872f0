"""Programs that read a replica's directory, or a copy, see only committed transactions."""

import json
import shutil
from contextlib import closing
from dataclasses import replace

import pytest

import quorumlog
from quorumlog.backups.log_import import import_logs
from quorumlog.cli.main import run
from quorumlog.log.format.batch import TRANSACTIONAL, Draft, Kind
from quorumlog.log.format.transaction_end import Outcome, TransactionEnd
from quorumlog.server.partition.transaction_outcomes import TransactionOutcomes
from support.transactional_logs import ReplicaFiles

COMMIT, ABORT = Outcome.COMMIT, Outcome.ABORT
STABLE = [b"plain", b"committed"]
AFTER_OPEN = [*STABLE, b"later"]


@pytest.fixture(params=["ends", "state"])
def replica(request, tmp_path):
    """Offset 4 is open. With ``state``, only a start command has the outcomes."""
    files = ReplicaFiles(tmp_path / "replica")
    is_removed = request.param == "state"
    with closing(files.log):
        files.send(b"plain")
        files.send(b"aborted", 1)
        files.send(b"committed", 2)
        files.send(b"aborted", 1)
        files.end(1, ABORT, is_removed=is_removed)
        files.end(2, COMMIT, is_removed=is_removed)
        files.send(b"open", 1)
        files.send(b"later")
        if is_removed:
            files.repeat_state()
        yield files


@pytest.fixture
def copy(replica, tmp_path):
    quorumlog.backup(replica.path, tmp_path / "copy")
    return tmp_path / "copy"


def values(records):
    return [record.value for record in records]


READS = {
    "all": lambda log: values(log.read()),
    "key": lambda log: values(log.read(key=b"k")),
    "time": lambda log: values(log.read(since=0)),
    "arrow": lambda log: log.read().to_arrow().read_all()["value"].to_pylist(),
}


@pytest.mark.long
def test_every_read_of_a_follower_stops_at_the_open_transaction(replica, copy):
    for path in (replica.path, copy):
        for read in READS.values():
            with quorumlog.follow(path) as follower:
                assert read(follower) == STABLE
                assert follower.end_offset == follower.offset_for_time(2000) == 4
                assert values(follower.read(reverse=True)) == STABLE[::-1]
                assert values(follower.read(reverse=True, key=b"k")) == STABLE[::-1]
                assert values(follower.read(3)) == values(follower.read(5)) == []


@pytest.mark.parametrize("outcome", [COMMIT, ABORT])
def test_a_follower_continues_after_the_end(replica, outcome):
    with quorumlog.follow(replica.path) as follower:
        assert follower.end_offset == 4
        latest, held_back = follower.read("latest"), follower.read(5)
        replica.end(1, outcome)
        assert values(latest) == ([b"open", b"later"] if outcome is COMMIT else [b"later"])
        assert values(held_back) == [b"later"]


def test_a_follower_notices_the_first_transaction_and_a_truncated_end(tmp_path):
    files = ReplicaFiles(tmp_path)
    with closing(files.log), quorumlog.follow(tmp_path) as follower:
        files.send(b"plain")
        assert follower.end_offset == 1
        files.send(b"open", 1)
        assert follower.end_offset == 1
        files.commits = False
        files.end(1, COMMIT)
        assert follower.end_offset == 1
        files.log.truncate(files.log.last_index)
        files.term, files.commits = 2, True
        files.send(b"later")
        assert values(follower.read()) == [b"plain"]


def test_deleted_records_with_a_forgotten_outcome_are_hidden(tmp_path):
    files = ReplicaFiles(tmp_path)
    with closing(files.log):
        files.send(b"aborted", 1)
        files.end(1, ABORT, is_removed=True)
        files.send(b"committed", 1)
        files.end(1, COMMIT)
        files.repeat_state(start_offset=1)
    with quorumlog.follow(tmp_path) as follower:
        assert values(follower.read()) == [b"committed"]


@pytest.mark.long
def test_an_embedded_log_takes_an_open_transaction_for_aborted(copy):
    path = copy.with_name("restored")
    quorumlog.restore(copy, path)
    with quorumlog.open(path, key_index=True) as log, quorumlog.follow(path) as follower:
        for read in READS.values():
            assert read(log) == read(follower) == AFTER_OPEN
        assert values(log.read(reverse=True)) == AFTER_OPEN[::-1]
        assert values(log.read(reverse=True, key=b"k")) == AFTER_OPEN[::-1]
        assert values(log.read_versioned()) == AFTER_OPEN
        log.append(b"new", key=b"k")
        assert values(follower.read(4)) == [b"later", b"new"]
        assert set(values(log.read_key(b"k"))) <= {*AFTER_OPEN, b"new"}


@pytest.mark.long
def test_compaction_of_a_copy_keeps_the_last_committed_value(replica, tmp_path):
    replica.end(1, ABORT)
    replica.send(b"aborted", 2)
    replica.end(2, ABORT)
    replica.send(b"open", 1)
    quorumlog.backup(replica.path, tmp_path / "backup")
    quorumlog.restore(tmp_path / "backup", tmp_path / "copy")
    compaction = quorumlog.Compaction()
    with quorumlog.open(tmp_path / "copy", segment_bytes=1024, compaction=compaction) as log:
        for _ in range(3):
            log.append(bytes(1024), key=b"other")
        assert not log.housekeep().errors
    with quorumlog.open(tmp_path / "copy") as log:
        assert values(log.read(key=b"k")) == [b"later"]


@pytest.mark.long
def test_an_import_has_only_committed_records(copy, tmp_path):
    import_logs({"t": copy}, tmp_path / "node")
    with (
        quorumlog.connect(f"file:{tmp_path}/node?exclusive=1") as client,
        client.consumer("t", follow=False) as consumer,
    ):
        assert values(consumer) == AFTER_OPEN


def dumped(capsys, path, *options):
    capsys.readouterr()
    run(["log", "dump", str(path), "--json", *options])
    return [json.loads(line) for line in capsys.readouterr().out.splitlines()]


@pytest.mark.long
def test_a_dump_names_transactions_and_prints_only_committed_records(copy, capsys):
    assert run(["log", "verify", str(copy)]) == 0
    assert [each["offset"] for each in dumped(capsys, copy, "--records")] == [0, 2, 5]
    assert [each["offset"] for each in dumped(capsys, copy, "--records", "--from", "3")] == [5]
    batches = dumped(capsys, copy)
    assert [it["base_offset"] for it in batches if it["flags"] == ["transactional"]] == [1, 2, 3, 4]
    commands = [each["command"] for each in batches if "command" in each]
    if len(commands) == 1:
        counts = {"open_transactions": 1, "aborted_transactions": 1}
        assert commands == [{"name": "start", "start_offset": 0, **counts}]
    else:
        ends = [(each["outcome"], each["first_offset"]) for each in commands]
        assert ends == [("abort", 1), ("commit", 2)]
    run(["log", "dump", str(copy)])
    assert f"  {commands[0]['name']} " in capsys.readouterr().out


@pytest.mark.long
@pytest.mark.parametrize("body", [b"QLE\x01short", TransactionEnd(1, 0, COMMIT, 1, 7).encode()])
def test_verify_finds_an_impossible_end(tmp_path, body):
    files = ReplicaFiles(tmp_path)
    with closing(files.log):
        files.log.append([Draft.of(body, kind=Kind.COMMAND).stamp(1, 1, 0, 0)])
    (tmp_path / "lock").rmdir()
    assert run(["log", "verify", str(tmp_path), "--fast"]) == 0
    assert run(["log", "verify", str(tmp_path)]) == 1


@pytest.mark.long
def test_a_repair_that_drops_an_abort_commits_nothing(tmp_path, capsys):
    files = ReplicaFiles(tmp_path)
    with closing(files.log):
        files.send(b"aborted", 1)
        files.end(1, ABORT)
        files.send(b"committed", 1)
        files.end(1, COMMIT)
    shutil.rmtree(tmp_path / "lock")
    [segment] = tmp_path.glob("*.log")
    segment.write_bytes(segment.read_bytes().replace(b"QLE\x01", b"QLE\xff", 1))
    printed = dumped(capsys, tmp_path, "--records")
    assert [each["offset"] for each in printed if "offset" in each] == [1]
    for options, exit_code in (([], 1), (["--yes"], 0)):
        assert run(["log", "repair", str(tmp_path), *options]) == exit_code
        assert "then count as aborted here" in "".join(capsys.readouterr())
    assert run(["log", "repair", str(tmp_path)]) == 0
    assert "aborted" not in "".join(capsys.readouterr()).replace(str(tmp_path), "")
    for open_log in (quorumlog.follow, quorumlog.open):
        with open_log(tmp_path) as log:
            assert values(log.read()) == [b"committed"]


@pytest.mark.long
def test_the_summary_of_a_repair_that_drops_only_a_commit_names_the_loss(tmp_path, capsys):
    files = ReplicaFiles(tmp_path)
    with closing(files.log):
        files.send(b"committed", 1)
        files.end(1, COMMIT)
        files.send(b"plain")
    shutil.rmtree(tmp_path / "lock")
    [segment] = tmp_path.glob("*.log")
    segment.write_bytes(segment.read_bytes().replace(b"QLE\x01", b"QLE\xff"))
    for options in ([], ["--yes"]):
        run(["log", "repair", str(tmp_path), *options])
        assert capsys.readouterr().out.splitlines()[0] == (
            f"{tmp_path}: batches without records are lost, and perhaps the records of committed "
            "transactions"
        )
    with quorumlog.open(tmp_path) as log:
        assert values(log.read()) == [b"plain"]


def test_a_commit_that_a_node_writes_after_a_lost_abort_leaves_those_records_out():
    def batch(offset):
        draft = replace(Draft.of(b""), record_count=1, producer_id=1, flags=TRANSACTIONAL)
        return draft.stamp(1, 1, offset, 0)

    aborted, committed = batch(0), batch(1)
    elsewhere = TransactionEnd(1, 0, Outcome.ELSEWHERE, 5).draft().stamp(1, 1, 1, 0)
    # The node has held its readers back from offset 0 on, so the commit names that one.
    commit = TransactionEnd(1, 0, COMMIT, 6, 0).draft().stamp(1, 1, 2, 0)
    outcomes = TransactionOutcomes([aborted, elsewhere, committed, commit])
    assert not outcomes.is_committed(aborted.header)
    assert outcomes.is_committed(committed.header)


def test_batches_from_a_bucket_are_judged_by_the_state_in_the_local_log(tmp_path):
    files = ReplicaFiles(tmp_path)
    with closing(files.log):
        for outcome in (ABORT, COMMIT):
            files.send(b"uploaded", 1)
            files.end(1, outcome)
        files.repeat_state()
        aborted, _, committed, _, command = files.log.batches(1)
    outcomes = TransactionOutcomes([command])
    assert not outcomes.is_committed(aborted.header)
    assert outcomes.is_committed(committed.header)
    assert not TransactionOutcomes().is_committed(committed.header)
