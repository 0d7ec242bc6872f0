"""The forms of an address, and the file systems that a directory may be on."""

import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import quorumlog
from quorumlog.local.addresses import MemoryAddress, parse_address
from quorumlog.local.files import file_systems
from quorumlog.protocol.directory_address import DirectoryAddress
from upgrade.release import RELEASE_0_3, environment_of


@pytest.fixture
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path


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
    assert parse_address(address) == servers


def test_directories_are_resolved_at_once_and_not_created(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    path = tmp_path / (name := "a b,%20ü")
    for address in (f"file:{name}/", f"FILE:~/{name}", f"file:{path}", path.as_uri(), Path(name)):
        assert parse_address(address) == DirectoryAddress(str(path))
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
        ("/srv/data", "write file:/srv/data$"),
        ("db.sqlite3", "write file:db.sqlite3$"),
        ("sqlite:///app.db", "write file:app/$"),
        ("sqlite+aiosqlite:////srv/app.db?timeout=5", "write file:/srv/app/$"),
        ("sqlite:///file:app.db?mode=ro&uri=true", "write file:app/$"),
        *[
            (each, "write memory:$")
            for each in ("sqlite://", "sqlite:///:memory:", "sqlite://:memory:")
        ],
        ("file:?mode=rw", "or memory:"),
        ("file:data#main", "no #fragment"),
        ("file:data?immutable=1", "write mode=ro"),
        ("file:/data?vfs=memdb", "write memory:NAME"),
        ("file:data?timeout=5", "request_timeout_s"),
        ("file:data?key=secret", "no option 'key': the options are mode=ro[^=]+=rw[^=]+=rwc"),
        ("file:data?mode=readonly", "must be one of ro, rw, rwc, memory"),
        ("file:data?exclusive", "must be one of 1"),
        ("file:data?mode=ro&mode=rw", "given twice"),
        ("file::memory:?mode=ro", "mode=ro needs file:DIRECTORY"),
        ("memory:app?cache=shared", "write memory:NAME"),
        (Path(":memory:"), "begins an address"),
        (Path("file:data"), "begins an address"),
    ],
)
def test_a_wrong_address_names_the_right_form(address, text):
    with pytest.raises(quorumlog.InvalidArgument, match=text):
        quorumlog.connect(address)


@pytest.mark.parametrize(
    ("address", "name"),
    [
        *[
            (each, "")
            for each in (":memory:", "file::memory:", "file:app?mode=memory", "memory://")
        ],
        ("file:app?mode=memory&cache=private", ""),
        ("file:app?mode=memory&cache=shared", "app"),
        ("file::memory:?cache=shared", ":memory:"),
        ("memory:app", "app"),
    ],
)
def test_memory_is_spelled_as_in_sqlite(here, address, name):
    assert parse_address(address) == MemoryAddress(name)


@pytest.mark.parametrize(
    ("address", "arguments", "mode", "exclusive"),
    [
        ("file:data?", {}, "rwc", False),
        ("file:data/?mode=ro&cache=shared", {}, "ro", False),
        ("file:data?exclusive=true&mode=rw", {"mode": "rw", "exclusive": True}, "rw", True),
        ("file:data?exclusive=1", {"mode": "ro"}, "ro", True),
        (Path("data"), {"mode": "rw", "exclusive": True}, "rw", True),
    ],
)
def test_options_are_in_the_address_or_in_arguments(here, address, arguments, mode, exclusive):
    assert parse_address(address, **arguments) == DirectoryAddress(f"{here}/data", mode, exclusive)


@pytest.mark.parametrize(
    ("address", "arguments", "text"),
    [
        ("file:data?mode=ro", {"mode": "rw"}, "given twice"),
        ("file:data", {"mode": "r"}, "mode must be"),
        ("file:data", {"exclusive": "no"}, "True or False"),
        ("127.0.0.1:1", {"mode": "ro"}, "remove it for a cluster"),
        ("127.0.0.1:1", {"exclusive": True}, "remove it for a cluster"),
        ("memory:", {"mode": "rw"}, "remove it for memory:"),
    ],
)
def test_an_option_that_cannot_be_kept_is_refused(address, arguments, text):
    with pytest.raises(quorumlog.InvalidArgument, match=text):
        quorumlog.connect(address, **arguments)


@pytest.mark.parametrize("name", ["what?mode=ro", "a#b", "100%25", "end ", "\udcff?"])
def test_any_path_has_an_address_with_options(here, name):
    address = parse_address(Path(name), mode="ro", exclusive=True)
    assert address.path == f"{here}/{name}"
    assert parse_address(str(address)) == address


def test_an_escape_is_refused_if_it_misses_data(here):
    (here / "my data").mkdir()
    (here / "my data" / "node.json").touch()
    with pytest.raises(quorumlog.InvalidArgument, match=f"write file:{here}/my data,"):
        quorumlog.connect("file:my%20data")


def test_an_sqlite_database_is_refused_and_left_alone(here):
    with closing(sqlite3.connect("app.db")) as database:
        database.execute("create table t (a)")
    before = Path("app.db").read_bytes()
    for address in ("file:app.db", "file:app.db?mode=ro", "file:app.db?exclusive=1"):
        with (
            quorumlog.connect(address) as client,
            pytest.raises(quorumlog.UnusableDirectory, match="does not open SQLite"),
        ):
            client.list_topics()
    assert (os.listdir(), Path("app.db").read_bytes()) == (["app.db"], before)


@pytest.mark.parametrize("address", ["memory:", ":memory:", "file:data", "sqlite:///app.db"])
@pytest.mark.parametrize(
    "use",
    [
        quorumlog.open,
        quorumlog.open_async,
        quorumlog.open_event_store,
        quorumlog.open_event_store_async,
        quorumlog.open_tables,
        lambda path: quorumlog.NodeConfig(data_dir=path),
    ],
)
def test_an_address_does_not_become_the_name_of_a_directory(here, use, address):
    with pytest.raises(quorumlog.ConfigError, match="begins an address"):
        use(address)
    assert not os.listdir()


_OF_RELEASE_0_3 = """
import sys, quorumlog
for address in sys.argv[1:]:
    with quorumlog.connect(address) as client:
        client.create_topic("old")
with quorumlog.open("memory:") as log:
    log.append(b"old")
"""


@pytest.mark.slow
def test_what_release_0_3_has_stored_under_such_names_opens(here):
    addresses = ["file::memory:", "file:data?mode=ro#x", f"file://{here}/a%20b?cache=shared"]
    command = [sys.executable, "-c", _OF_RELEASE_0_3, *addresses]
    subprocess.run(command, env=os.environ | environment_of(RELEASE_0_3), check=True)
    for address in addresses:
        with quorumlog.connect(address, exclusive=True) as client:
            client.append_at("old", 0, 0, [b"new"])
    with quorumlog.open("memory:") as log:
        assert log.end_offset == 1


def test_the_default_is_in_the_environment_and_each_memory_is_new(monkeypatch):
    monkeypatch.setenv("QUORUMLOG_SERVER", "memory:")
    with quorumlog.connect() as first, quorumlog.connect(token="for a cluster") as second:
        first.create_topic("t")
        assert not second.list_topics()
    monkeypatch.delenv("QUORUMLOG_SERVER")
    assert parse_address(None) == ["127.0.0.1:7400"]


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
