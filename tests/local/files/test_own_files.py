"""A node changes no file of the user, and its own files suit all users of the directory."""

import os
import stat
import subprocess

import pytest

import quorumlog
from quorumlog.eventstore import NewEvent
from quorumlog.local.files.own_files import check_directory_is_ours
from quorumlog.protocol.shared_directory import LOG_NAME
from support.shared_directories import WITHOUT_CAPABILITIES, directory_of, program_on

OWNER = 54322
NAMES = [
    *(
        name + suffix
        for name in ("groups.list", "node.lock", "read.sock", "write.sock")
        for suffix in ("", ".new")
    ),
    "groups",
    "groups.committed",
    "groups.reserve",
    "key-indexes",
    "node.json.new",
    "node.last-run",
    "quorumlog.runs",
    "shared.lock",
]


def contents(path):
    return {each: each.is_file() and each.read_bytes() for each in path.rglob("*")}


@pytest.mark.parametrize("kind", ["file", "directory", "link"])
@pytest.mark.parametrize("name", NAMES)
def test_a_new_directory_with_one_of_our_names_is_refused_and_left_alone(tmp_path, name, kind):
    path, own = tmp_path / "data", tmp_path / "data" / name
    path.mkdir()
    if kind == "directory":
        own.mkdir()
        own = own / "notes"
    elif kind == "link":
        own.symlink_to(tmp_path / "elsewhere")
    own.write_text("the user's")
    before = contents(tmp_path)
    with (
        quorumlog.connect(path, exclusive=True) as client,
        pytest.raises(quorumlog.UnusableDirectory, match=f"already has {name},"),
    ):
        client.list_topics()
    assert contents(tmp_path) == before


def test_what_an_interrupted_first_start_has_left_is_ours(tmp_path):
    (tmp_path / "shared.lock").write_bytes(b"12 11 pid:[4026531836]\n".ljust(64))
    (tmp_path / "node.lock.new").mkdir()
    (tmp_path / "node.lock.new" / "lock").touch()
    (tmp_path / "node.lock").touch()
    for draft in (b"", bytes(300), b'{\n  "format": 1,\n  "node_id": "'):
        (tmp_path / "node.json.new").write_bytes(draft)
        check_directory_is_ours(str(tmp_path))


@pytest.mark.slow
def test_the_shared_mode_uses_only_the_names_that_it_checks(tmp_path):
    text = b"hello world\n" * 800_000
    (tmp_path / "messages.txt").write_bytes(text)
    (tmp_path / "shared.lock").write_text("the user's")
    with quorumlog.connect(tmp_path) as client:
        with pytest.raises(quorumlog.UnusableDirectory, match=r"already has shared\.lock"):
            client.list_topics()
        assert (tmp_path / "shared.lock").read_text() == "the user's"
        (tmp_path / "shared.lock").unlink()
        client.event_store("events").append("s", NewEvent({}, "happened"))
        used = set(os.listdir(tmp_path))
    used |= set(os.listdir(tmp_path))
    assert used - set(NAMES) == {"messages.txt", "node.json", LOG_NAME}
    assert (tmp_path / "messages.txt").read_bytes() == text
    (tmp_path / "read.sock").write_text("the user's")
    with (
        quorumlog.connect(tmp_path) as client,
        pytest.raises(quorumlog.UnusableDirectory, match=r"already has read\.sock"),
    ):
        client.list_topics()


def access_of_files(path):
    found = [each.lstat() for each in path.rglob("*")]
    kept = [each for each in found if not stat.S_ISSOCK(each.st_mode)]
    return {(stat.filemode(each.st_mode & ~stat.S_ISGID), each.st_gid) for each in kept}


@pytest.mark.slow
@pytest.mark.parametrize("is_prepared", [True, False], ids=["setgid", "chmod afterwards"])
def test_a_second_user_with_another_umask_and_group_locks_the_owner_out_of_nothing(is_prepared):
    member = *WITHOUT_CAPABILITIES, f"--groups={OWNER}"
    append = "client.event_store('invoices').append('s', quorumlog.eventstore.NewEvent({}, 'x'))"
    with directory_of(OWNER) as path:
        if is_prepared:
            path.chmod(0o2775)
        with quorumlog.connect(path) as client:
            client.event_store("orders").append("s", NewEvent({}, "x"))
        if not is_prepared:
            subprocess.run(["chmod", "-R", "g+w", path], check=True)
        os.umask(0o077)
        with program_on(path, *member) as second:
            second("__import__('quorumlog.eventstore')")
            assert second(f"bool({append})") == "True"
            assert access_of_files(path) == {("-rw-rw-r--", OWNER), ("drwxrwxr-x", OWNER)}
        assert {each.stat().st_uid for each in path.rglob("*")} == {0, OWNER}
        with quorumlog.connect(path) as client:
            client.event_store("invoices").append("s", NewEvent({}, "x"), expected=0)
