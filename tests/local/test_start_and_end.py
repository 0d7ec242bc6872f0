"""A start that fails says why and leaves nothing behind, and so does the end of a program."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import quorumlog
from quorumlog._base.runtime.interpreter import is_installed, module_command, module_environment
from quorumlog._base.runtime.system import SystemDisk
from quorumlog.protocol.shared_directory import LOG_NAME, signature
from support.shared_directories import directory_of, is_served, program_on, released_afterwards
from support.waiting import wait_for

pytestmark = pytest.mark.cluster

OWNER = 54323
"""No other test has processes of this user, which would count for its limit."""


def in_the_node(directory, code):
    """Return the environment with which ``code`` runs first in the serving process."""
    (directory / "sitecustomize.py").write_text(
        f"import os, sys\nif 'quorumlog.local.process' in sys.orig_argv:\n    {code}"
    )
    return {"PYTHONPATH": str(directory)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "reason"),
    [
        ("sys.modules['quorumlog.errors'] = None", "exit code 1: ModuleNotFoundError"),
        (
            "sys.modules['quorumlog.local.node.lone_node'] = None",
            "import of quorumlog.local.node.lone_node halted",
        ),
        ("import signal; signal.raise_signal(signal.SIGUSR1)", f"signal {signal.SIGUSR1:d}"),
        (
            "sys.addaudithook(lambda event, _: event == 'open' "
            "and str(_[0]).endswith('node.json.new') and os.abort())",
            "crashed at its start: Aborted, File",
        ),
    ],
)
def test_a_process_that_does_not_start_is_reported_with_its_reason(tmp_path, code, reason):
    path = tmp_path / "data"
    with released_afterwards(path), program_on(path, **in_the_node(tmp_path, code)) as program:
        error = program("client.list_topics()")
    assert error.startswith("UnusableDirectory")
    assert reason in error


@pytest.mark.slow
@pytest.mark.parametrize("tasks", [1, 2, 4])
def test_a_start_without_enough_processes_or_threads_names_the_limits(tasks):
    # The limit does not apply to root, but to its node, which runs as the owner.
    with directory_of(OWNER + tasks) as path, released_afterwards(path):
        with program_on(path, "prlimit", f"--nproc={tasks}") as limited:
            assert "Raise the limits of this program" in limited("client.list_topics()")
            wait_for("the end of the processes", lambda: not is_served(path))
        with quorumlog.connect(path) as client:
            client.create_topic("t")


@pytest.mark.slow
def test_a_start_that_hangs_ends_with_its_client(tmp_path):
    path = tmp_path / "data"
    path.mkdir()
    # The node opens its audit log in a thread, and that never returns.
    (path / "quorumlog.toml").write_text(f'audit_log = "{tmp_path}/audit"')
    hang = (
        "import threading; sys.addaudithook(lambda event, details: event == 'open' "
        f"and details[0] == '{tmp_path}/audit' and (os.mkdir('hangs'), threading.Event().wait()))"
    )
    program = "import sys, quorumlog; quorumlog.connect('file:' + sys.argv[1]).list_topics()"
    environment = os.environ | in_the_node(tmp_path, hang)
    with (
        released_afterwards(path),
        subprocess.Popen([sys.executable, "-c", program, path], env=environment) as client,
    ):
        try:
            wait_for("the start", (path / "hangs").exists, 60)
        finally:
            client.kill()


@pytest.mark.slow
@pytest.mark.parametrize("settings", ["no_such_setting = 1", 'keys = "/no/such/file"'])
def test_a_first_start_that_fails_leaves_no_file(tmp_path, settings):
    (tmp_path / "quorumlog.toml").write_text(settings)
    with quorumlog.connect(tmp_path) as client:
        with pytest.raises(quorumlog.QuorumlogError, match=r"no.such"):
            client.list_topics()
        assert os.listdir(tmp_path) == ["quorumlog.toml"]
        (tmp_path / "quorumlog.toml").unlink()
        assert client.list_topics() == []


_NO_IMPORTS_AS_OWNER = (
    "sys.meta_path.insert(0, type('Closed', (), {'find_spec': lambda name, *_: "
    "print('imports', name, file=sys.stderr, flush=True) if os.getuid() else None}))"
)


@pytest.mark.slow
def test_root_uses_the_directory_of_a_user_who_cannot_read_its_packages(tmp_path):
    shutil.copytree(Path(quorumlog.__file__).parent, tmp_path / "quorumlog")
    (tmp_path / "quorumlog").chmod(0o700)
    with directory_of(OWNER) as path, released_afterwards(path):
        with program_on(path, **in_the_node(tmp_path, _NO_IMPORTS_AS_OWNER)) as root:
            assert root("table.put('k', b'', ttl_s=9) > 0") == "True"
            assert root("len(client.cluster_status().nodes)") == "1"
            assert root("client.producer('t2', compression='zstd').close()") == "None"
            assert root("client.lock('l').acquire().release()") == "None"
        assert {each.stat().st_uid for each in path.rglob("*")} == {OWNER}
        # Libraries look for optional modules again and again.
        imported = [line.split()[-1] for line in (path / LOG_NAME).read_text().splitlines()]
        assert [name for name in imported if "quorumlog" in name or is_installed(name)] == []


@pytest.mark.slow
def test_the_node_keeps_no_descriptor_of_a_program_without_a_limit_of_open_files(tmp_path):
    unlimited = (
        "os.sysconf = lambda name, real=os.sysconf: 2**63 - 1 if 'OPEN' in name else real(name)"
    )
    path = tmp_path / "data"
    with program_on(path, **in_the_node(tmp_path, unlimited)) as program:
        program("(os := __import__('os')).dup2(os.open('/dev/zero', os.O_RDONLY), 200)")
        assert program("client.list_topics()") == "[]"
        descriptors = Path(f"/proc/{signature(path).process}/fd")
        assert Path("/dev/zero") not in [each.resolve() for each in descriptors.iterdir()]


def test_a_frozen_program_is_told_of_the_exclusive_mode(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with quorumlog.connect(tmp_path) as client, pytest.raises(quorumlog.UnusableDirectory) as error:
        client.list_topics()
    assert list(tmp_path.iterdir()) == []
    advised = str(error.value).rpartition("connect to ")[2]
    with quorumlog.connect(advised) as client:
        client.create_topic("t")


@pytest.mark.parametrize("executable", ["/bin/sh", "", "other/python3"])
def test_an_embedded_python_finds_the_command_of_its_version(tmp_path, monkeypatch, executable):
    (tmp_path / "other").mkdir()
    (tmp_path / "other/python3").touch(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "executable", executable)
    monkeypatch.setattr(sys, "orig_argv", [])
    assert module_command("m")[0] == "{}/bin/python{}.{}".format(sys.exec_prefix, *sys.version_info)


def test_the_debugging_options_of_a_program_are_not_passed_on(monkeypatch):
    monkeypatch.setenv("PYTHONWARNINGS", "error")
    assert "PYTHONWARNINGS" not in module_environment()


_WITHOUT_CLOSE = {
    "blocking": """
client = quorumlog.connect("file:data")
for _ in range(3):
    client.table("t").put("k", b"")
""",
    "used by atexit": """
atexit.register(lambda: client.table("t").put("k", b""))
client = quorumlog.connect("file:data")
client.create_topic("u")
""",
    "waiting thread": """
client = quorumlog.connect("file:data")
client.create_topic("u")
consumer = client.consumer("u")
consumer.open()
threading.Thread(target=next, args=[consumer], daemon=True).start()
""",
    "asyncio": """
async def main():
    await quorumlog.connect_async("file:data").table("t").put("k", b"")
asyncio.run(main())
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("program", _WITHOUT_CLOSE)
def test_a_directory_is_at_rest_when_its_program_has_ended_without_close(tmp_path, program):
    code = "import asyncio, atexit, threading, quorumlog" + _WITHOUT_CLOSE[program]
    path = tmp_path / "data"
    with released_afterwards(path):
        ended = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True)
        assert not SystemDisk().is_locked(f"{path}/node.lock")
        at_the_end = {each: each.stat().st_mtime_ns for each in path.rglob("*")}
    assert {each: each.stat().st_mtime_ns for each in path.rglob("*")} == at_the_end
    assert (ended.returncode, ended.stderr) == (0, b"")


_SLOW_EXIT = """
import ctypes
from quorumlog._base.runtime.loop_thread import LoopThread

def tick():
    loop.call_later(0.3, tick)

loop = LoopThread().loop
loop.call_soon_threadsafe(tick)
libc = ctypes.CDLL(None)
libc.__cxa_atexit(libc.sleep, ctypes.c_void_p(1), None)
"""


@pytest.mark.slow
def test_a_timer_of_a_client_does_not_crash_a_process_whose_interpreter_has_ended():
    subprocess.run([sys.executable, "-c", _SLOW_EXIT], check=True)


_FIRST_PROCESS = """
import os, quorumlog
from support.waiting import wait_for

for _ in range(2):
    with quorumlog.connect("file:data") as client:
        client.list_topics()
wait_for("the last zombie", lambda: [*filter(str.isdigit, os.listdir("/proc"))] == ["1"])
"""


@pytest.mark.slow
def test_the_first_process_of_a_container_keeps_no_zombies(tmp_path):
    container = ["unshare", "--map-root-user", "--pid", "--fork", "--mount-proc", "--kill-child"]
    if not shutil.which("unshare") or subprocess.run([*container, "true"]).returncode:
        pytest.skip("needs unshare, with namespaces for users and process ids")
    command = [*container, sys.executable, "-c", _FIRST_PROCESS]
    subprocess.run(command, cwd=tmp_path, env=module_environment(), check=True)
