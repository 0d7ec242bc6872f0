"""The forms of an address, and the file systems that a directory may be on."""

from pathlib import Path

import pytest

import quorumlog
from quorumlog.local import file_systems
from quorumlog.local.connect import place_of


@pytest.mark.parametrize(
    ("address", "servers"),
    [
        ("quorumlog://a:1,b:2", ["a:1", "b:2"]),
        (" Quorumlog://a:1, [::1]:2/\r\n", ["a:1", "[::1]:2"]),
        ("a:1,b:2,", ["a:1", "b:2"]),
        ("quorumlog:7400", ["quorumlog:7400"]),
        ("file:7400,memory:7400", ["file:7400", "memory:7400"]),
    ],
)
def test_clusters(address, servers):
    assert place_of(address) == servers


def test_directories_are_resolved_at_once_and_not_created(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    path = tmp_path / (name := "a b,%20ü")
    for address in (f"file:{name}/", f"FILE:~/{name}", f"file:{path}", path.as_uri(), Path(name)):
        assert place_of(address).address == f"file:{path}"
        quorumlog.connect(address).close()
    assert not path.exists()


@pytest.mark.parametrize(
    ("address", "text"),
    [
        *[(each, "file:DIRECTORY or memory:") for each in ("", "data/", "http://a:1")],
        ("file:", "must be the path"),
        ("file://data", "write file:data for a relative path"),
        ("quorumlog://a", "HOST:PORT"),
        ("quorumlog://me:secret@a:1", "pass them as arguments$"),
        (7400, "not int"),
    ],
)
def test_a_wrong_address_names_the_right_form(address, text):
    with pytest.raises(quorumlog.InvalidArgument, match=text):
        quorumlog.connect(address)


def test_the_default_is_in_the_environment_and_each_memory_is_new(monkeypatch):
    monkeypatch.setenv("QUORUMLOG_SERVER", "memory:")
    with quorumlog.connect() as first, quorumlog.connect(token="for a cluster") as second:
        first.create_topic("t")
        assert not second.list_topics()
    monkeypatch.delenv("QUORUMLOG_SERVER")
    assert place_of(None) == ["127.0.0.1:7400"]


def test_the_innermost_and_newest_mount_counts():
    mounts = b"a / ext4 rw\nb /my\\040data autofs rw\nc /my\\040data nfs4 rw\nd /my xfs rw\n"
    kinds = [file_systems.kind_in(mounts, each) for each in ("/my data/x", "/my", "/myself")]
    assert kinds == ["nfs4", "xfs", "ext4"]


@pytest.mark.parametrize("kind", ["nfs4", "cifs", "fuse.sshfs", "virtiofs"])
def test_a_file_system_of_several_machines_is_refused(kind, monkeypatch):
    monkeypatch.setattr(file_systems, "kind_in", lambda *_: kind)
    with pytest.raises(quorumlog.UnusableDirectory, match=f"type {kind}"):
        file_systems.check_file_system("/")


def test_a_lock_that_excludes_nothing_is_refused(tmp_path):
    with pytest.raises(quorumlog.UnusableDirectory, match="ignores locks"):
        file_systems.check_lock(str(tmp_path), str(tmp_path / "lock"))
