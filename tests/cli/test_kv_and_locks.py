"""``kv``, ``lock`` and ``elect``, with a real node and real commands."""

import base64
import io
import json
import os
import pty
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from cli.runner import Outcome
from quorumlog import Client
from quorumlog.cli.main import run
from quorumlog.protocol.names import LOCKS_TABLE
from quorumlog.server.node.config import unknown_variables
from quorumlog.testing import Cluster

pytestmark = pytest.mark.cluster

QUORUMLOG = [sys.executable, "-m", "quorumlog"]
HOSTILE = b"a\x1b[2J\xff\x00\xc2\x9b\n\xc3\xa9"

Cli = Callable[..., Outcome]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(nodes=1, directory=tmp_path_factory.mktemp("node")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(node: Cluster) -> Iterator[Client]:
    with node.client() as client:
        yield client


@pytest.fixture
def cli(node: Cluster, tmp_path: Path, monkeypatch, capfdbinary) -> Cli:
    """Runs a command line in this process, in an empty directory."""
    monkeypatch.setenv("QUORUMLOG_SERVER", node.servers[0])
    monkeypatch.chdir(tmp_path)

    def invoke(line: str, *more: str, stdin: bytes = b"") -> Outcome:
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        code = run([*line.split(), *more])
        out, err = capfdbinary.readouterr()
        return Outcome(code, os.fsdecode(out), err.decode())

    return invoke


def wait_until(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.01)


def state_of(pid: int | str) -> str:
    """The state of a process. A zombie has ended."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return "ended"
    return {"Z": "ended", "T": "stopped"}.get(state, "running")


def words_of(name: str) -> list[str]:
    """Wait until a command has written the file."""
    wait_until(lambda: Path(name).exists() and Path(name).read_text().endswith("\n"))
    return Path(name).read_text().split()


def test_keys_are_put_compared_listed_and_deleted(cli: Cli) -> None:
    assert cli("kv put config a/1 x") == Outcome(0, "key a/1 is at revision 1\n", "")
    assert cli("kv get config a/1 --local").out == "x\n"
    for condition in ("--if-absent", "--if-revision 7", "--if-value y"):
        failed = cli(f"kv cas config a/1 z --json {condition}")
        assert (failed.code, json.loads(failed.err)["error"]) == (1, "COMPARISON_FAILED")
    assert cli("kv cas config a/1 y --if-value x").code == 0
    assert json.loads(cli("kv cas config a/1 z --if-revision 2 --json").out)["revision"] == 3
    assert cli("kv cas config b v --if-absent --ttl 600 --fencing-token 5").code == 0
    assert "token 4 is stale" in cli("kv put config b w --fencing-token 4").err
    assert cli("kv list config a/").out.splitlines()[1].split() == ["a/1", "3", "-", "z"]
    (entry,) = json.loads(cli("kv list config --after a/1 --json").out)["entries"]
    assert (entry["key"], entry["fencing_token"], entry["expires_in_s"] > 0) == ("b", 5, True)
    assert cli("kv delete config a/1 --if-revision 1").code == 1
    assert cli("kv delete config a/1").out == "key a/1 is deleted\n"
    assert cli("kv delete config a/1") == Outcome(0, "key a/1 does not exist\n", "")
    missing = Outcome(1, "", "quorumlog: table 'config' has no key 'a/1'\n")
    assert cli("kv get config a/1") == missing
    watched = cli("kv watch config a/ --from 2 --count 3").out
    assert watched == "2 put a/1 y\n3 put a/1 z\n5 delete a/1\n"
    history = json.loads(cli("kv history config a/1 --count 2 --json").out)
    assert [(each["revision"], each["value"]) for each in history] == [(5, None), (3, "z")]


def test_values_are_escaped_for_people_and_exact_for_programs(cli: Cli) -> None:
    key = "k\x1b[2J"
    assert cli("kv put binary", key, stdin=HOSTILE).out == "key k\\x1b[2J is at revision 1\n"
    assert os.fsencode(cli("kv get binary --raw", key).out) == HOSTILE
    document = json.loads(cli("kv get binary --json", key).out)
    assert (document["key"], base64.b64decode(document["value_base64"])) == (key, HOSTILE)
    assert cli("kv get binary", key).out == "a\\x1b[2J\\xff\\x00\\x9b\né\n"
    for shown in (
        cli("kv list binary"),
        cli("kv history binary", key),
        cli("kv watch binary --from 1 --count 1"),
    ):
        assert "a\\x1b[2J\\xff\\x00\\x9b\\né\n" in shown.out
        assert "\x1b" not in shown.out
    assert "at most 1048576 bytes" in cli("kv put binary k", stdin=bytes(2 << 20)).err


@pytest.mark.parametrize(
    "line",
    [
        "kv cas t k v",
        "kv cas t k v --if-absent --if-revision 0",
        "kv put t k v --ttl nan",
        "kv watch t a --key a",
        "lock a --ttl 5 --",
        "lock a --revoke 1 -- true",
        "lock a --shared --permits 2 -- true",
        "lock a --timeout inf -- true",
        "elect a --follow -- true",
    ],
)
def test_wrong_usage_is_one_line(cli: Cli, line: str) -> None:
    outcome = cli(line)
    assert (outcome.code, outcome.out, len(outcome.error_lines)) == (2, "", 1)


def test_topic_list_hides_only_the_tables_that_quorumlog_creates(cli: Cli, client: Client) -> None:
    client.create_topic("quorumlog-events")
    client.create_topic("quorumlog-group.topic")
    client.table("quorumlog-config").put("k", b"")
    client.lock("a").acquire().release()
    client.append_once("quorumlog-events", {"id": b""}, window_s=60)
    listed, everything = (
        {row.split()[0] for row in cli(line).out.splitlines()}
        for line in ("topic list", "topic list --all")
    )
    assert listed >= {"quorumlog-events", "quorumlog-group.topic", "quorumlog-config"}
    assert everything - listed == {LOCKS_TABLE, "quorumlog-ids.quorumlog-events"}


def test_other_commands_show_a_table_and_its_own_records(cli: Cli, node: Cluster) -> None:
    assert cli("lock a -- true").code == 0
    assert ", table on" in cli("topic describe", LOCKS_TABLE).out
    rows = [line.split()[:5] for line in cli("topic list --all").out.splitlines()]
    assert [LOCKS_TABLE, "1", "1", "always", "table"] in rows
    consumed = cli("consume --json --count 1", LOCKS_TABLE).out
    assert base64.b64decode(json.loads(consumed)["key_base64"]) == b"\xffl1"
    groups = Path(node.nodes[0].data_dir, "groups").iterdir()
    dumps = [cli("log dump --records", str(group)) for group in groups]
    assert any("\\xffl1" in dump.out and dump.code == 0 for dump in dumps)


def test_a_command_gets_the_token_and_gives_its_exit_code(cli: Cli, client, monkeypatch) -> None:
    monkeypatch.delenv("GRPC_ENABLE_FORK_SUPPORT", raising=False)
    script = 'echo "$QUORUMLOG_FENCING_TOKEN$GRPC_ENABLE_FORK_SUPPORT"; exit 7'
    outcome = cli("lock codes -- sh -c", script)
    with client.lock("codes", timeout_s=0) as held:
        assert (outcome.code, 0 < int(outcome.out) < held.token) == (7, True)
    assert unknown_variables({"QUORUMLOG_FENCING_TOKEN": outcome.out}) == []
    assert cli("lock codes -- sh -c", "kill -PIPE $$").code == 128 + signal.SIGPIPE
    assert cli("lock codes -- ./missing").code == 127
    assert cli("elect codes -- /").code == 126
    assert cli("lock codes --json").out == "[]\n"


def test_a_busy_lock_is_shown_and_revoked(cli: Cli, client: Client) -> None:
    held = client.table("jobs").lock("busy", shared=True, value="reader\x07").acquire()
    lock = "lock busy --table jobs"
    assert cli(lock).out.split() == ["TOKEN", "VALUE", str(held.token), "reader\\x07"]
    assert cli("elect busy --table jobs").out == f"{held.token} reader\\x07\n"
    busy = cli(f"{lock} --timeout 0.01 --json -- echo ran")
    assert (busy.code, busy.out, json.loads(busy.err)["error"]) == (1, "", "LOCK_BUSY")
    assert cli(f"{lock} --timeout 0 --busy-exit-code 9 -- echo ran") == Outcome(9, "", "")
    for together in ("--shared", "--permits 2"):
        assert cli(f"{lock} --timeout 0 {together} -- echo ran") == Outcome(0, "ran\n", "")
    assert cli(f"lock other --table jobs --revoke {held.token}").code == 1
    assert cli(f"{lock} --revoke {held.token}").code == 0
    assert cli("elect busy --table jobs").code == 1
    held.release()


def test_processes_that_a_command_leaves_behind_are_stopped(cli: Cli, monkeypatch) -> None:
    monkeypatch.setattr("quorumlog.cli.coordination.supervisor._CHILDREN_GRACE_S", 0.05)
    outcome = cli("lock behind -- sh -c", "trap '' TERM; sleep 100 & echo $!")
    assert outcome.code == 0
    wait_until(lambda: state_of(outcome.out.strip()) == "ended")


def test_a_leader_that_is_revoked_stops_its_command_and_campaigns_again(cli: Cli, client) -> None:
    script = "test -e first && exit 3; sleep 100 & echo $QUORUMLOG_FENCING_TOKEN $! > first; wait"
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: client.table(LOCKS_TABLE).revoke(int(words_of("first")[0])))
        outcome = cli("elect again --ttl 1.5 -- sh -c", script)
    assert (outcome.code, outcome.err.count("campaigning again")) == (3, 1)
    wait_until(lambda: state_of(words_of("first")[1]) == "ended")


@pytest.mark.long
def test_without_the_cluster_the_group_gets_sigterm_and_then_sigkill(cli: Cli, node) -> None:
    script = (
        "trap '' TERM; sleep 100 & trap 'echo TERM' TERM; echo $$ $! > pids; while :; do wait; done"
    )
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: (words_of("pids"), node.nodes[0].pause()))
        pool.submit(resume_after_end, node)
        outcome = cli("elect cut-off --once --ttl 1.5 --json -- sh -c", script)
    assert (outcome.code, outcome.out) == (1, "TERM\n")
    assert json.loads(outcome.err)["error"] == "LOCK_LOST"


def resume_after_end(node: Cluster) -> None:
    try:
        wait_until(lambda: {*map(state_of, words_of("pids"))} == {"ended"})
    finally:
        node.nodes[0].resume()


@pytest.mark.long
def test_signals_are_forwarded_and_sigkill_ends_the_group(cli: Cli, client: Client) -> None:
    script = "trap 'echo > hup' HUP; nohup sleep 100 & echo $$ $! > pids; while :; do wait; done"
    with subprocess.Popen([*QUORUMLOG, "lock", "killed", "--", "sh", "-c", script]) as process:
        try:
            pids = words_of("pids")
            wait_until(lambda: Path(f"/proc/{pids[1]}/comm").read_text() == "sleep\n")
            process.send_signal(signal.SIGHUP)
            words_of("hup")
            assert client.lock("killed").holders()[0].value.endswith(f":{process.pid}")
        finally:
            process.kill()
    wait_until(lambda: {*map(state_of, pids)} == {"ended"})


def test_a_waiter_that_is_interrupted_leaves_the_queue(cli: Cli, client: Client) -> None:
    readers = client.lock("queue", shared=True)

    def has_waiter() -> bool:
        if (held := readers.try_acquire()) is not None:
            held.release()
        return held is None

    with readers, ThreadPoolExecutor() as pool:
        pool.submit(lambda: (wait_until(has_waiter), os.kill(os.getpid(), signal.SIGUSR2)))
        assert cli("lock queue --ttl 100 -- true").code == 128 + signal.SIGUSR2
        assert not has_waiter()


@pytest.mark.long
def test_a_command_reads_the_terminal_and_is_suspended_with_ctrl_z(cli: Cli) -> None:
    script = "echo $$ $PPID > pids; read a; echo $a > first; read b; echo $b"
    line = shlex.join([*QUORUMLOG, "lock", "terminal", "--", "sh", "-c", script])
    session = f"set -m; {line} > second; echo > suspended; read go; fg; read c; echo $c > third"
    terminal, device = pty.openpty()
    with ExitStack() as stack:
        stack.callback(os.close, device)
        shell = subprocess.Popen(
            ["setsid", "--ctty", "bash", "-c", session], stdin=device, stdout=device, stderr=device
        )
        stack.enter_context(shell)
        stack.callback(os.close, terminal)
        os.write(terminal, b"one\n")
        assert words_of("first") == ["one"]
        os.write(terminal, b"\x1a")
        words_of("suspended")
        assert [*map(state_of, words_of("pids"))] == ["stopped", "stopped"]
        os.write(terminal, b"go\ntwo\nthree\n")
        assert words_of("second") + words_of("third") == ["two", "three"]
