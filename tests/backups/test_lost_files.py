"""A restore compares the files of a log's or a node's backup with its manifest."""

import shutil

import pytest

import quorumlog
from quorumlog.cli.main import run

pytestmark = pytest.mark.long

VALUE = bytes(40_000)


@pytest.fixture(scope="module")
def backups(tmp_path_factory):
    root = tmp_path_factory.mktemp("backups")
    for name in ("older", "newer"):
        with quorumlog.connect(root / "node", exclusive=True) as client:
            if name == "older":
                client.create_topic("t", config={"segment_bytes": 65536})
            with client.producer("t") as producer:
                for _ in range(4):
                    producer.send(VALUE)
                    producer.flush()
            client.table(name).put("key", b"value")
        quorumlog.back_up_node(root / "node", root / name / "node")
        quorumlog.backup(root / "node/groups/1", root / name / "log")
    return root


def first_segment_missing(log, older):
    min(log.glob("*.log")).unlink()


def last_segment_missing(log, older):
    max(log.glob("*.log")).unlink()


def emptied(log, older):
    for path in log.glob("*.log"):
        path.unlink()


def older_files(log, older):
    emptied(log, older)
    for path in older.glob("*.log"):
        shutil.copy(path, log)


@pytest.mark.parametrize(
    "harm", [None, first_segment_missing, last_segment_missing, emptied, older_files]
)
@pytest.mark.parametrize(
    ("kind", "log", "flags"),
    [
        ("log", ".", ()),
        ("node", "groups/0", ()),
        ("node", "groups/1", ()),
        ("node", "groups/1", ("--partition", "t/0")),
    ],
)
def test_only_a_whole_backup_is_restored_with_success(backups, tmp_path, kind, log, flags, harm):
    backup = shutil.copytree(backups / "newer" / kind, tmp_path / "backup")
    if harm:
        harm(backup / log, backups / "older" / kind / log)
    assert run(["restore", str(backup), str(tmp_path / "new"), *flags]) == (1 if harm else 0)
