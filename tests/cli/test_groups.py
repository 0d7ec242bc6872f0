"""``group``, ``queue``, ``dead-letters``, ``consume --group`` and ``work``, with a real node."""

import errno
import io
import json
import os
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from cli.runner import Outcome
from quorumlog import Client, RetryLater, deliver_after
from quorumlog._shared.handlers.defaults import (
    DEFAULT_GRACE_S,
    DEFAULT_MAX_RETRY_DELAY_S,
    DEFAULT_RETRY_DELAY_S,
)
from quorumlog.cli.main import run
from quorumlog.cli.work import work
from quorumlog.client.defaults import DEFAULT_TTL_S
from quorumlog.protocol.group_keys import QueueSettings
from quorumlog.testing import Cluster
from support.waiting import wait_for

pytestmark = pytest.mark.cluster

Cli = Callable[[str], Outcome]

TASKS = """
import asyncio, multiprocessing, os, signal, sys, time
from quorumlog import Codec, Reject

TEXT = Codec(str.encode, bytes.decode)

async def in_loop(job):
    print(job.value, job.attempt)
    if job.value == "exit":
        sys.exit(3)
    if job.value == "slow":
        await asyncio.to_thread(time.sleep, 1000)
    if job.value == "bad":
        raise Reject("no such user")

def in_thread(job):
    print(job.value, flush=True)
    sys.stdin.readline() if job.value == "short" else time.sleep(1000)

async def blocking(job):
    if child := os.fork():
        os.waitpid(child, 0)
    else:
        signal.raise_signal(signal.SIGTERM)  # it must not stop the worker
        os._exit(0)
    # As in a call of a C library, Python cannot run a signal handler.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    print("blocked")
    time.sleep(1000)

class Panic(BaseException): ...

def misbehaving(job):
    if job.value == b"children":
        context = multiprocessing.get_context("fork")
        with context.Pool(2) as pool:
            pool.map(abs, [1])
        for _ in range(10):
            (child := context.Process(target=time.sleep, args=[1000])).start()
            child.terminate()
            child.join()
        (child := context.Process(target=int)).start()
        child.join()
        if not (forked := os.fork()):
            sys.exit(7)
        raise Reject(f"{child.exitcode} {os.waitstatus_to_exitcode(os.waitpid(forked, 0)[1])}")
    if job.value == b"panic":
        raise Panic("in " + job.value.decode())
    if job.value == b"interrupt":
        raise KeyboardInterrupt
    if job.value == b"exit":
        sys.exit(0)
    print("endless")
    time.sleep(1000)

async def misbehaving_in_loop(job):
    async def in_task():
        misbehaving(job)

    if job.value == b"exit":
        asyncio.get_running_loop().stop()
        await asyncio.create_task(in_task())
    if job.value != b"endless":
        misbehaving(job)
    print("endless")
    while True:
        try:
            await asyncio.sleep(1000)
        except asyncio.CancelledError:
            pass

def crashing(job):
    os._exit(9)

def without_argument(): ...

def generator(job):
    yield
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(nodes=1, directory=tmp_path_factory.mktemp("node")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(node: Cluster) -> Iterator[Client]:
    with node.client() as client:
        yield client


@pytest.fixture
def cli(node: Cluster, tmp_path: Path, monkeypatch, capfd) -> Iterator[Cli]:
    """Runs a command line in this process, in a directory with the module ``tasks``."""
    monkeypatch.setenv("QUORUMLOG_SERVER", node.servers[0])
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    monkeypatch.setattr(sys, "path", sys.path[:])
    monkeypatch.chdir(tmp_path)
    Path("tasks.py").write_text(TASKS)

    def invoke(line: str) -> Outcome:
        return Outcome(run(line.split()), *capfd.readouterr())

    yield invoke
    sys.modules.pop("tasks", None)


@pytest.fixture
def start(cli: Cli) -> Iterator[Callable[[str], subprocess.Popen[str]]]:
    """Starts ``quorumlog`` without the current directory on Python's path."""
    with ExitStack() as stack:

        def start(line: str) -> subprocess.Popen[str]:
            command = [sys.executable, "-P", "-m", "quorumlog", *line.split()]
            pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
            process = stack.enter_context(subprocess.Popen(command, text=True, **pipes))
            stack.callback(process.kill)
            return process

        yield start


def fill(client: Client, topic: str, *partitions: list[bytes]) -> None:
    client.create_topic(topic, partitions=len(partitions))
    with client.producer(topic) as producer:
        for partition, values in enumerate(partitions):
            for value in values:
                producer.send(value, partition=partition)


def rows(outcome: Outcome) -> list[list[str]]:
    assert (outcome.code, outcome.err) == (0, "")
    return [line.split() for line in outcome.out.splitlines()]


def test_a_group_continues_after_the_printed_records(cli: Cli, client: Client) -> None:
    fill(client, "a", [b"1", b"2", b"3"], [b"4", b"5"], [])
    first = cli("consume a --group readers --count 1").out
    described = json.loads(cli("group describe readers --json").out)
    assert (described["lag"], described["members"]) == (4, [])
    assert [each["lag_s"] > 0 for each in described["partitions"]] == [True, True, False]
    rest = cli("consume a --group readers").out
    assert sorted((first + rest).split()) == ["1", "2", "3", "4", "5"]
    assert cli("consume a --group readers") == Outcome(0, "", "")
    assert ["a", "0", "3", "3", "0", "0.0", "-"] in rows(cli("group describe readers"))
    assert ["readers", "consumer"] in rows(cli("group list"))
    assert {"name": "readers", "kind": "consumer"} in json.loads(cli("group list --json").out)
    assert "quorumlog-group.readers" not in cli("topic list").out
    assert "quorumlog-group.readers" in cli("topic list --all").out
    assert "quorumlog-group.readers" in cli("topic list --json").out


def test_records_that_a_closed_pipe_has_refused_are_not_committed(
    cli: Cli, client: Client, monkeypatch
) -> None:
    fill(client, "b", [b"1", b"2"])
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w") as pipe, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", pipe)
        patch.setattr(sys, "stderr", sys.stderr)  # click replaces it
        assert cli("consume b --group piped").code == 0
    assert cli("consume b --group piped --output raw").out == "12"


def consume_into(cli: Cli, monkeypatch, line: str, read) -> None:
    """Run the command with a pipe as its output, whose other end ``read`` gets in a thread."""

    def run_reader() -> None:
        with open(reader, "rb") as pipe:
            read(pipe)

    reader, writer = os.pipe()
    thread = threading.Thread(target=run_reader)
    thread.start()
    with open(writer, "w") as pipe, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", pipe)
        patch.setattr(sys, "stderr", sys.stderr)  # click replaces it
        assert cli(line).code == 0
    thread.join()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells what a pipe holds")
@pytest.mark.parametrize("option", ["group", "checkpoint"])
def test_only_what_the_reader_of_a_pipe_has_taken_is_committed(
    cli: Cli, client: Client, monkeypatch, option: str
) -> None:
    topic, lines = f"head-{option}", [b"%d\n" % number for number in range(100)]
    client.create_topic(topic)
    client.append_at(topic, 0, 0, [line.strip() for line in lines])
    command, taken = f"consume {topic} --{option} {topic}", []
    # As `head -1` does, this reader empties the pipe, and uses one line.
    consume_into(cli, monkeypatch, command, lambda pipe: taken.append(pipe.readline()))
    consume_into(cli, monkeypatch, command, lambda pipe: select.select([pipe], [], []))
    consume_into(cli, monkeypatch, command, taken.extend)
    assert taken == [lines[0], *lines]
    assert cli(command) == Outcome(0, "", "")


@pytest.mark.parametrize("option", ["group", "checkpoint"])
def test_records_in_a_file_are_committed_only_when_they_are_durable(
    cli: Cli, client: Client, monkeypatch, tmp_path, option: str
) -> None:
    def fsync(descriptor: int, real=os.fsync) -> None:
        if descriptor == file.fileno():
            raise OSError(errno.EIO, "the disk has failed")
        real(descriptor)

    topic = f"file-{option}"
    fill(client, topic, [b"1"])
    command = f"consume {topic} --{option} {topic}"
    with open(tmp_path / "out", "w") as file, monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", file)
        patch.setattr(os, "fsync", fsync)
        assert cli(command).code == 1
    assert cli(command).out == "1\n"


@pytest.mark.long
def test_consume_commits_and_leaves_its_group_at_sigterm(
    client: Client, start, monkeypatch
) -> None:
    """The signal interrupts a write, which Python does not continue without a buffer."""
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    fill(client, "h", [b"x" * 500_000])
    process = start("consume h --group stopped --follow")
    assert process.stdout.read(1) == "x"
    process.terminate()
    assert len(process.stdout.read()) == 500_000
    assert process.wait(30) == 0
    stopped = client.group("stopped").describe()
    assert (stopped.members, stopped.lag) == ((), 0)


def test_consume_names_the_partition_whose_records_were_deleted(cli: Cli, client: Client) -> None:
    fill(client, "i", [], [b"1", b"2", b"3"])
    assert "partition 0 of 'i': offset 1 is out" in cli("consume i --group late --from 1").err
    assert cli("consume i --group late --count 1").out == "1\n"
    client.delete_before("i", 1, 2)
    problem, advice, _ = cli("consume i --group late").err.split("`")
    assert "partition 1 of 'i': offset 1 is out of range" in problem
    assert cli(advice.removeprefix("quorumlog ")).code == 0
    assert cli("consume i --group late").out == "3\n"


@pytest.mark.parametrize(
    ("kind", "show"), [("group", "group describe {}"), ("checkpoint", "checkpoint list {}")]
)
def test_the_advice_for_deleted_records_moves_only_their_partitions(cli, client, kind, show):
    name = f"passed-{kind}"
    consume, show = f"consume {name} --{kind} {name}", show.format(name)
    fill(client, name, [b"1"], [b"2"], [b"3"])
    assert sorted(cli(consume).out.split()) == ["1", "2", "3"]
    with client.producer(name) as producer:
        for partition in (0, 2):
            producer.send(b"lost", partition=partition)
    for partition in (0, 2):
        client.delete_before(name, partition, 2)
    assert "offset 1 is out of range" in cli(consume).err
    shown = cli(show).out
    assert shown.count("deleted") == 2
    if kind == "group":
        advice = shown.split("`")[1].removeprefix("quorumlog ")
    else:
        advice = f"checkpoint set {name} {name} --to earliest --partition 0 --partition 2"
    assert cli(advice).code == 0
    assert "deleted" not in cli(show).out
    again = cli(consume)
    assert (again.code, again.out) == (0, "")


def test_consume_does_not_hide_that_all_unread_records_were_deleted(cli: Cli, client: Client):
    fill(client, "emptied", [b"1", b"2"])
    assert cli("consume emptied --group emptied --count 1").out == "1\n"
    client.delete_before("emptied", 0, 2)
    assert "offset 1 is out of range" in cli("consume emptied --group emptied").err


def test_a_group_is_reset_and_deleted_only_without_members(cli: Cli, client: Client) -> None:
    fill(client, "c", [b"1", b"2"], [b"3", b"4"])
    with client.consumer(
        "c", group="moved", start="latest", instance="one", auto_commit_s=5
    ) as consumer:
        wait_for("the assignment", lambda: consumer.getmany() or consumer.assignment)
        assert rows(cli("group describe moved"))[-1][2:] == ["c", "one"]
        drop = "group drop-topic moved --topic c"
        for line in ("group reset moved --topic c --to 0", drop, "group delete moved"):
            assert json.loads(cli(f"{line} --json").err)["error"] == "UNSAFE_CHANGE"
        shown = rows(cli("group reset moved --topic c --to 2020-01-01T00:00Z --dry-run"))
    assert shown[1:] == [["0", "2", "0"], ["1", "2", "0"], ["nothing", "was", "changed"]]
    done = json.loads(cli("group reset moved --topic c --to 1 --partition 1 --json").out)
    assert done["partitions"] == [{"partition": 1, "before": 2, "after": 1}]
    assert [each.position for each in client.group("moved").describe().partitions] == [2, 1]
    for line in ("queue describe moved", "dead-letters list moved --topic c"):
        assert "is not a queue" in cli(line).err
    assert cli(drop) == Outcome(0, "topic c is dropped from group moved\n", "")
    assert "does not have topic 'c'" in cli(drop).err
    assert cli("group delete moved") == Outcome(0, "group moved is deleted\n", "")
    assert json.loads(cli("group describe moved --json").err)["error"] == "UNKNOWN_GROUP"


def test_describe_names_a_blocked_partition(cli: Cli, client: Client) -> None:
    fill(client, "full", [b"1", b"2"])
    with client.queue("full", "stuck"):
        pass
    table = client.table("quorumlog-queue.stuck")
    table.put(table.list("position/")[0].key.replace("position/", "blocked/"), b"")
    assert "full/0 is blocked" in cli("queue describe stuck").out
    assert json.loads(cli("queue describe stuck --json").out)["partitions"][0]["is_blocked"]


def test_a_stuck_record_is_described_skipped_redriven_and_discarded(cli: Cli, client: Client):
    def handle(record):
        raise RetryLater("\x1b[2J is down", 3600)

    fill(client, "held", [b"1", b"2"])
    place, group = "holding --topic held --partition 0 --offset", client.group("holding")
    with client.consumer("held", group="holding") as consumer:
        consumer.open()
        options = {"dead_letter_topic": "held-bad", "concurrency": 2}
        working = threading.Thread(target=consumer.work, args=[handle], kwargs=options)
        working.start()
        try:
            wait_for("both", lambda: len(group.describe().partitions[0].stuck) == 2)
            shown = cli("group describe holding").out
            assert "held/0@0 is unfinished after" in shown
            assert "s: RetryLater: \\x1b[2J is down\n" in shown
            assert f"run `quorumlog group skip {place} 0`" in shown
            [partition] = json.loads(cli("group describe holding --json").out)["partitions"]
            assert partition["stuck"][1]["offset"] == 1
            assert cli(f"group skip {place} 0").out.startswith("record held/0@0 is ")
            assert json.loads(cli(f"group skip {place} 1 --json").out)["offset"] == 1
            wait_for("dead letters", lambda: group.describe().dead_letters == {"held": 2})
        finally:
            consumer.stop()
            working.join()
    assert cli(f"dead-letters redrive {place} 1").out == "redrove 1 dead letter\n"
    assert "is not skipped yet" in cli(f"group skip {place} 1").out
    assert cli(f"dead-letters discard {place} 1").out == "discarded 0 dead letters\n"
    assert json.loads(cli("dead-letters discard holding --topic held --json").out)["discarded"] == 1


@pytest.mark.filterwarnings("always::RuntimeWarning")
def test_a_deletion_names_the_dead_letters_that_may_count_again(cli: Cli, client: Client):
    fill(client, "twice", [b"1", b"2"])
    with client.consumer("twice", group="gone", follow=False) as consumer:
        consumer.work(lambda record: 1 / 0, dead_letter_topic="twice-bad")
    client.group("gone").discard_dead_letters("twice", partition=0, offset=1)
    outcome = cli("group delete gone")
    assert "twice-bad/0 from offset 0 on may count again" in outcome.err
    assert "RuntimeWarning" not in outcome.err


def test_dead_letters_are_listed_safely_and_redriven(cli: Cli, client: Client) -> None:
    fill(client, "d", [b"\x1b[2J\xff\n", b"x" * 200])
    with client.producer("d") as producer:
        producer.send(b"later", headers=deliver_after(3600))
    with client.queue("d", "dying") as queue:
        queue.get().reject("first")
        queue.get().reject("second")
        wait_for("dead letters", lambda: client.group("dying").describe().dead_letters == {"d": 2})
        assert cli("dead-letters list dying --topic d").out.splitlines() == [
            "d/0@0\t1 attempt\tfirst\t\\x1b[2J\\xff\\n",
            f"d/0@1\t1 attempt\tsecond\t{'x' * 100}...",
        ]
        letter = json.loads(cli("dead-letters list dying --topic d --count 1 --json").out)
        assert (letter["value_base64"], letter["reason"]) == ("G1sySv8K", "first")
        shown = cli("queue describe dying").out
        assert shown.startswith("queue dying: 1 consumer, lag 1\n")
        assert "topic d: 2 dead letters\n" in shown
        redriven = cli("dead-letters redrive dying --topic d --count 1")
        assert redriven.out == "redrove 1 dead letter\n"
        assert queue.get().offset == 0
    assert json.loads(cli("dead-letters redrive dying --topic d --json").out)["redriven"] == 1
    assert cli("dead-letters list dying --topic d") == Outcome(0, "", "")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("tasks", "must be MODULE:NAME"),
        ("tasks.py:in_loop", "must be MODULE:NAME"),
        ("absent.sub:f", "there is no module 'absent'"),
        ("tasks:absent", "module 'tasks' has no 'absent'"),
        ("tasks:TEXT", "must be a function, not Codec"),
        ("tasks:without_argument", "must take one argument"),
        ("tasks:generator", "is a generator"),
        ("needy:f", "No module named 'absent' ("),
        ("exiting:f", "exiting.py, line 1)"),
        ("tasks:in_thread --timeout 1", "--timeout needs an `async def` handler"),
        ("tasks:in_loop --codec tasks:in_loop", "must be a quorumlog.Codec"),
        ("tasks:in_loop --codec tasks:TEXT --json-values", "exclude each other"),
    ],
)
def test_a_wrong_handler_is_an_error_of_one_line(cli: Cli, arguments: str, message: str) -> None:
    Path("needy.py").write_text("import absent")
    Path("exiting.py").write_text("raise SystemExit(0)")
    outcome = cli(f"work {arguments} --topic t --group g")
    assert (outcome.code, len(outcome.error_lines)) == (2, 1)
    assert message in outcome.err


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("", "pass one of --queue, --consumer-group and --checkpoint"),
        ("--queue a --group b", "--group and --queue exclude each other"),
        ("--queue a --consumer-group b", "--consumer-group and --queue exclude each other"),
        ("--queue a --no-follow", "--no-follow and --queue exclude each other"),
        ("--group a --no-follow", "--no-follow and --group exclude each other"),
    ],
)
def test_work_takes_one_kind_of_consumer(cli: Cli, flags: str, message: str) -> None:
    outcome = cli(f"work tasks:in_loop --topic t {flags}")
    assert outcome.code == 2
    assert message in outcome.err


@pytest.mark.slow
@pytest.mark.parametrize("flag", ["queue", "group"])
def test_both_flags_of_work_name_a_queue(client: Client, start, flag: str) -> None:
    name = f"by-{flag}"
    fill(client, name, [b"v"])
    Path("kinds.py").write_text("def show(job): print(hasattr(job, 'accept'))")
    working = start(f"work kinds:show --topic {name} --{flag} {name}")
    assert working.stdout.readline() == "True\n"
    assert name in client.list_groups()


def test_a_group_chooses_the_partitions_of_consume(cli: Cli) -> None:
    assert cli("consume a --group g --partition 0").code == 2
    assert cli("consume a --group g --until 0").code == 2


def test_the_defaults_of_work_are_those_of_the_api() -> None:
    defaults = {each.name: each.default for each in work.params}
    assert defaults["retry_delay_s"] == DEFAULT_RETRY_DELAY_S
    assert defaults["max_retry_delay_s"] == DEFAULT_MAX_RETRY_DELAY_S
    assert defaults["grace_s"] == DEFAULT_GRACE_S
    assert defaults["ttl_s"] == DEFAULT_TTL_S
    assert defaults["max_attempts"] == QueueSettings().max_attempts


@pytest.mark.slow
def test_workers_retry_and_end_although_their_handlers_hang(client: Client, start) -> None:
    """In one test, because the processes then start and end at the same time."""
    fill(client, "e", [b'"good"', b'"bad"', b"{", b'"exit"', b'"slow"'])
    fill(client, "f", [b"short", b"endless"])
    retrying = start(
        "work tasks:in_loop --topic e --group e --json-values --max-attempts 2 --retry-delay 0 "
        "--timeout 0.1 --json"
    )
    threads = start(
        "work tasks:in_thread --topic f --group f --codec tasks:TEXT --concurrency 2 --grace 1"
    )
    blocked = start("work tasks:blocking --topic f --group blocked")

    printed = ""
    while not ("short" in printed and "endless" in printed):
        printed += threads.stdout.readline() or pytest.fail(threads.stderr.read())
    threads.terminate()
    assert any("worker_stopping" in line for line in threads.stderr)
    print(file=threads.stdin, flush=True)

    assert retrying.stdout.readline() == "good 1\n"
    wait_for("dead letters", lambda: client.group("e").describe().dead_letters == {"e": 4})
    retrying.send_signal(signal.SIGINT)
    letters = {each.record.value: each for each in client.group("e").dead_letters("e")}
    assert [letters[each].attempts for each in (b'"bad"', b"{", b'"slow"')] == [1, 1, 2]
    assert letters[b'"exit"'].reason == "RuntimeError: the handler has called sys.exit(3)"

    assert blocked.stdout.readline() == "blocked\n"
    blocked.terminate()
    assert any("worker_stopping" in line for line in blocked.stderr)
    blocked.terminate()
    assert blocked.wait(30) == 128 + signal.SIGTERM

    assert retrying.wait(30) == threads.wait(30) == 0
    assert "job_failed" in {json.loads(line)["event"] for line in retrying.stderr}
    stopped = client.group("f").describe()
    assert (stopped.members, stopped.lag, stopped.partitions[0].waiting) == ((), 1, 1)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["misbehaving", "misbehaving_in_loop"])
def test_only_a_signal_ends_a_worker_and_that_costs_no_attempt(client: Client, start, name) -> None:
    fill(client, name, [b"children", b"panic", b"interrupt", b"exit", b"endless"])
    options = "--max-attempts 1 --grace 0 --log-messages --ttl 120"  # forks block the event loop
    working = start(f"work tasks:{name} --topic {name} --group {name} {options}")
    assert working.stdout.readline() == "endless\n"
    group = client.group(name)
    wait_for("dead letters", lambda: group.describe().dead_letters == {name: 4})
    working.terminate()
    assert working.wait(30) == 0
    assert "Panic: in panic" in working.stderr.read()
    assert [each.reason for each in group.dead_letters(name)] == [
        "0 7",
        "Panic: in panic",
        "KeyboardInterrupt",
        "RuntimeError: the handler has called sys.exit(0)",
    ]
    with client.queue(name, name, max_attempts=1) as queue:
        job = queue.get(20)
        assert (job.value, job.attempt) == (b"endless", 1)


@pytest.mark.slow
def test_a_job_that_crashes_its_worker_becomes_a_dead_letter(client: Client, start) -> None:
    fill(client, "k", [b"1"])
    assert start("work tasks:crashing --topic k --group k --max-attempts 1 --ttl 3").wait(60) == 9
    with client.queue("k", "k", max_attempts=1) as queue, ThreadPoolExecutor() as pool:
        pool.submit(queue.get)
        wait_for("the dead letter", lambda: client.group("k").describe().dead_letters == {"k": 1})
        queue.close()
