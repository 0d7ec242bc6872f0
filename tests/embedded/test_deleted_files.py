"""Another program deletes files of an embedded log that is open. The files are real."""

import shutil
from pathlib import Path

import pytest

import quorumlog
from quorumlog.log.writing import presence
from support.events import logged


@pytest.fixture(autouse=True)
def every_write_checks(monkeypatch):
    monkeypatch.setattr(presence, "CHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr(presence, "SEALED_INTERVAL_S", 0.0)


def segments(path: Path) -> list[Path]:
    return sorted(path.glob("*.log"))


@pytest.mark.parametrize("fsync", ["always", "never"])
def test_no_record_is_lost_with_the_open_segment(tmp_path, fsync):
    with quorumlog.open(tmp_path, fsync=fsync) as log:
        log.append(b"before")
        segments(tmp_path)[0].unlink()
        log.append(b"after")
    with quorumlog.open(tmp_path) as log:
        assert [record.value for record in log.read()] == [b"before", b"after"]


def test_a_log_whose_directory_was_replaced_refuses_records_and_leaves_the_new_one_alone(tmp_path):
    path = tmp_path / "log"
    with quorumlog.open(path) as old:
        old.append(b"old")
        shutil.rmtree(path)
        with quorumlog.open(path) as new:
            new.append(b"new")
        with pytest.raises(quorumlog.LogFenced, match="replaced"):
            old.append(b"into nothing")
    with quorumlog.open(path) as log:
        assert [record.value for record in log.read()] == [b"new"]


def test_a_missing_sealed_segment_is_logged_once_without_a_reader(tmp_path):
    with logged("rot_found") as events, quorumlog.open(tmp_path, segment_bytes=65536) as log:
        for _ in range(4):
            log.append(bytes(40_000))
        assert events.empty()
        (first := segments(tmp_path)[0]).unlink()
        log.append(b"a")
        log.append(b"b")
        assert events.get_nowait()["file"] == str(first)
        assert events.empty()
