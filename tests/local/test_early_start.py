"""The process of a directory imports the node while its program imports the client."""

import os
import subprocess
import sys

import pytest

import quorumlog

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PRELUDE = """
import os, socket, sys, quorumlog

spawned = []
def note(event, arguments):
    if event == "os.posix_spawn":
        spawned.append("quorumlog.client.client" in sys.modules)
sys.addaudithook(note)

client = quorumlog.connect(sys.argv[1])
assert spawned == [False], "a process is started before the client is imported"
from quorumlog.client.directory.early_start import _waiting
"""


@pytest.fixture
def directory(tmp_path):
    with quorumlog.connect(tmp_path, exclusive=True) as client:
        client.table("t").put("k", b"v")
    return tmp_path


def run(directory, program):
    command = [sys.executable, "-c", PRELUDE + program, f"file:{directory}"]
    subprocess.run(command, check=True, timeout=120)


def files_of(directory):
    return {path: os.stat(path).st_mtime_ns for path in (directory, *directory.rglob("*"))}


def test_the_first_call_uses_that_process(directory):
    program = """
early = _waiting[0].connection
assert client.table("t").get("k").value == b"v"
assert not _waiting
assert spawned == [False] or early.fileno() < 0, "it has only a second one if the first has ended"
client.close()
"""
    run(directory, program)


def test_without_a_call_it_ends_changes_nothing_and_is_no_child_of_the_program(directory):
    before = files_of(directory)
    program = """
try:
    sys.exit(f"the program has the child {os.waitpid(-1, os.WNOHANG)}")
except ChildProcessError:
    pass
early = _waiting[0].connection
early.settimeout(100)
assert early.recv(1) == b""
"""
    run(directory, program)
    assert files_of(directory) == before


@pytest.mark.parametrize(
    "event",
    [
        "_waiting[0].connection.settimeout(100); _waiting[0].connection.recv(1)",
        "if os.fork(): os._exit(os.waitstatus_to_exitcode(os.wait()[1]))",
        "os.nice(1)",
    ],
    ids=["it has ended", "the program has forked", "the program has changed"],
)
def test_another_process_is_started_if_that_one_does_not_fit(directory, event):
    program = f"""
{event}
assert client.table("t").get("k").value == b"v"
assert spawned == [False, True]
client.close()
"""
    run(directory, program)


@pytest.mark.parametrize("forks", [True, False])
def test_a_daemon_that_closes_all_descriptors_keeps_the_files_that_get_their_numbers(
    directory, forks
):
    program = f"""
if {forks} and os.fork():
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
os.closerange(3, 100)
own = [os.open("/dev/zero", os.O_RDONLY) for _ in range(20)]
assert client.table("t").get("k").value == b"v"
client.close()
assert all(os.path.samestat(os.fstat(each), os.stat("/dev/zero")) for each in own)
"""
    run(directory, program)
