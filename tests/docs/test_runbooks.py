"""Each runbook works: a test causes its failure in real processes, and runs the commands shown."""

import os
import pty
import re
import shlex
import signal
import subprocess
from contextlib import ExitStack, suppress
from datetime import UTC, datetime

import pytest

from docs.examples import ROOT, examples, is_shown
from quorumlog import Client
from quorumlog.errors import QuorumlogError
from support.command_line import COMMAND, environment_for, run, succeed
from support.corrupt_nodes import flip
from support.machines import Machine
from support.small_disks import mounted
from support.waiting import wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

PAGE = ROOT / "docs" / "operations" / "runbooks.md"
ORDERS = [b"%d " % number + b"x" * 30_000 for number in range(100)]


def commands_by_test():
    """The commands of each runbook with their output, by the name of its test."""
    lines, found = PAGE.read_text("utf-8").splitlines(), {}
    for example in examples(PAGE):
        heading = next(each for each in reversed(lines[: example.line]) if each.startswith("## "))
        name = "_".join(["test", *re.findall(r"\w+", heading.lower())])
        found.setdefault(name, []).extend(example.commands)
    return found


class Operator:
    """Runs the commands of one runbook in their order."""

    def __init__(self, directory, commands, stack):
        self.directory, self.commands, self.stack = directory, commands, stack
        self.servers = []

    def new_machine(self, number):
        machine = Machine(self.directory, f"node-{number}")
        self.stack.callback(machine.kill)
        self.servers.append(machine.listen)
        return machine

    def spare(self, number, seed):
        machine = self.new_machine(number)
        machine.configure([seed], expect=0)
        return machine

    def cluster(self, size=3):
        machines = [self.new_machine(number + 1) for number in range(size)]
        for each in machines:
            each.configure(machines, expect=size)
            each.start()
        for each in machines:
            each.wait_serving()
        with self.client() as client:
            client.create_topic("orders", partitions=1, segment_bytes=1 << 20)
            client.table("settings").put("colour", b"red")
            with client.producer("orders") as producer:
                producer.send_many(ORDERS)
            wait_for("all replicas", lambda: not client.cluster_status().problems)
            wait_for("all records", lambda: all(map(has_last_order, machines)))
        return machines

    def client(self):
        return Client(*self.servers)

    def orders(self):
        with self.client() as client, client.consumer("orders", start=0, follow=False) as consumer:
            return [record.value for record in consumer]

    def starts(self, *machines):
        line, _ = self.commands.pop(0)
        assert line.startswith("quorumlog serve ")
        for each in machines:
            each.start(self._arguments(line, each))
        for each in machines:
            each.wait_serving()

    def runs(self, machine, code=0):
        line, shown = self.commands.pop(0)
        result = run(self.servers, *self._arguments(line, machine))
        assert result.returncode == code, result.stderr
        assert has_lines(result.stdout, self._on(machine, shown)), result.stdout
        return result.stdout

    def repeats(self, machine, code=0):
        line, shown = self.commands.pop(0)

        def is_as_shown():
            result = run(self.servers, *self._arguments(line, machine))
            print(result.stdout, result.stderr)
            return result.returncode == code and has_lines(result.stdout, shown)

        wait_for(f"the output of {line}", is_as_shown, timeout_s=40)

    def answers(self, machine, answer, code):
        """Run the next command with a terminal. It stays the next one if it fails."""
        line, shown = self.commands[0] if code else self.commands.pop(0)
        keyboard, terminal = pty.openpty()
        try:
            os.write(keyboard, f"{answer}\n".encode())
            command = [*COMMAND, *self._arguments(line, machine)]
            options = {"stdin": terminal, "env": environment_for(self.servers), "timeout": 60}
            result = subprocess.run(command, capture_output=True, text=True, check=False, **options)
        finally:
            os.close(keyboard)
            os.close(terminal)
        printed = f"{result.stderr}\n{result.stdout}"
        assert result.returncode == code, printed
        assert code or has_lines(printed, self._on(machine, shown)), printed

    def _arguments(self, line, machine):
        program, *arguments = shlex.split(self._on(machine, line))
        assert program == "quorumlog"
        return arguments

    def _on(self, machine, text):
        text = text.replace("/etc/quorumlog.toml", str(machine.config))
        text = text.replace("/var/lib/quorumlog", str(machine.data))
        return text.replace("/backups/", f"{self.directory}/backup-")


def has_lines(printed, shown):
    lines = iter(printed.splitlines())
    return all(any(is_shown(line, each) for line in lines) for each in shown.splitlines())


def has_last_order(machine):
    return any(ORDERS[-1] in path.read_bytes() for path in machine.data.glob("groups/*/*.log"))


@pytest.fixture
def operator(request, tmp_path):
    commands = commands_by_test()[request.node.name]
    with ExitStack() as stack:
        yield Operator(tmp_path, commands, stack)
    assert commands == []


def test_each_runbook_has_a_test():
    assert commands_by_test().keys() <= globals().keys()


def test_a_node_is_down(operator):
    *_, third = operator.cluster()
    third.kill()
    operator.repeats(third)
    operator.starts(third)
    operator.repeats(third)
    assert operator.orders() == ORDERS


def test_a_disk_is_full(operator):
    operator.stack.enter_context(mounted(operator.directory / "node-1", 24))
    (node,) = operator.cluster(1)
    with (
        operator.client() as client,
        suppress(QuorumlogError),
        client.producer("orders", delivery_timeout_s=2.0) as producer,
    ):
        while True:
            producer.send(bytes(256 * 1024))
    operator.repeats(node)
    operator.runs(node)
    operator.runs(node)
    with operator.client() as client, client.producer("orders") as producer:
        producer.send(b"again")


def corrupt(machines):
    """A restart empties their memory, which has the recent batches."""
    for each in machines:
        each.kill()
    for each in machines:
        each.start()
    for each in machines:
        each.wait_serving()
    with Client(*(each.listen for each in machines)) as client:
        wait_for("all replicas", lambda: not client.cluster_status().problems)
    flip(machines, ORDERS[50])


def test_a_disk_has_corrupt_data(operator):
    first, _, third = operator.cluster()
    corrupt([third])
    operator.runs(first)
    operator.repeats(first)
    assert operator.orders() == ORDERS


def test_a_batch_is_lost(operator):
    machines = operator.cluster()
    corrupt(machines)
    plan = operator.runs(machines[0], code=1)
    operator.runs(machines[0])
    offsets = list(map(int, re.findall(r"\d+", plan.splitlines()[1])))
    assert operator.orders() == ORDERS[: offsets[0]] + ORDERS[offsets[-1] + 1 :]


def test_a_node_is_lost_for_good(operator):
    first, _, third = operator.cluster()
    third.lose()
    operator.starts(operator.spare(4, first))
    operator.runs(first)
    operator.repeats(first)
    assert operator.orders() == ORDERS


def test_a_partition_has_lost_its_majority(operator):
    first, _, third = operator.cluster()
    with operator.client() as client:
        ids = {node.name: node.id for node in client.cluster_status().nodes}
        client.create_topic("clicks", assignments=[[ids[first.name], ids[third.name]]])
        with client.producer("clicks") as producer:
            producer.send(b"before")
    third.lose()

    def is_planned():
        return "clicks/0" in run(operator.servers, "cluster", "recover-partitions").stdout

    wait_for("the loss to be noticed", is_planned, timeout_s=60)
    operator.answers(first, "n", code=130)
    operator.answers(first, "y", code=0)
    operator.starts(operator.spare(4, first))
    operator.runs(first)
    with operator.client() as client:
        with client.producer("clicks") as producer:
            producer.send(b"after")
        with client.consumer("clicks", start=0, follow=False) as consumer:
            assert [record.value for record in consumer] == [b"before", b"after"]
        wait_for(
            "two replicas", lambda: len(client.describe_topic("clicks").partitions[0].replicas) == 2
        )


def grow_and_lose_the_first(operator, first):
    operator.starts(operator.spare(4, first), operator.spare(5, first))
    operator.runs(first)
    lose_and_read(operator, first)


def lose_and_read(operator, machine):
    machine.lose()
    assert operator.orders() == ORDERS
    with operator.client() as client:
        assert client.table("settings").get("colour").value == b"red"


def test_the_majority_is_lost(operator):
    first, second, third = operator.cluster()
    second.kill()
    third.kill()
    operator.repeats(first, code=1)
    first.kill()
    identity = (first.data / "node.json").read_text()
    operator.answers(first, "n", code=130)
    assert (first.data / "node.json").read_text() == identity
    operator.answers(first, "y", code=0)
    operator.starts(first)
    assert operator.orders() == ORDERS

    second.start()
    third.start()
    assert (second.process.wait(30), third.process.wait(30)) == (78, 78)
    grow_and_lose_the_first(operator, first)


def test_all_nodes_are_lost(operator):
    machines = first, *others = operator.cluster()
    succeed(operator.servers, "cluster", "backup", f"{operator.directory}/backup-cluster")
    for each in machines:
        each.lose()
    operator.runs(first)
    plans = re.findall(r"--plan (\S+)", operator.runs(first))
    line, shown = operator.commands.pop(0)
    for each, plan in zip(others, plans, strict=True):
        operator.commands.insert(0, (line.replace("PLAN", plan), shown))
        operator.runs(each)
    operator.starts(*machines)
    operator.repeats(first)
    lose_and_read(operator, first)


def test_a_topic_was_deleted_by_mistake(operator):
    (node,) = operator.cluster(1)
    succeed(operator.servers, "cluster", "backup", f"{operator.directory}/backup-cluster")
    succeed(operator.servers, "topic", "delete", "orders")
    for _ in range(3):
        operator.runs(node)
    assert "is protected" in run(operator.servers, "topic", "delete", "orders", "--force").stderr
    assert operator.orders() == ORDERS

    succeed(operator.servers, "topic", "alter", "orders", "--protected", "off")
    succeed(operator.servers, "topic", "delete", "orders")
    succeed(operator.servers, "topic", "purge", "orders")
    line, shown = operator.commands[0]
    operator.commands[0] = line.replace("2026-01-31T12:00Z", datetime.now(UTC).isoformat()), shown
    operator.runs(node)
    assert operator.orders() == ORDERS


def node_with_bucket(operator, batches, **settings):
    """One node, whose topic has an object for each of ``batches``."""
    (bucket := operator.directory / "bucket").mkdir()
    node = operator.new_machine(1)
    settings |= {"object_storage": str(bucket), "retention_interval_ms": 100}
    node.configure([], expect=1, **settings)
    node.start()
    node.wait_serving()
    with operator.client() as client:
        client.create_topic("orders", partitions=1, config={"local_retention_ms": 200})
        for batch in batches:
            with client.producer("orders") as producer:
                producer.send_many(batch)
            name = f"*-*-{client.offset('orders', 0, 'latest')}-????????"
            wait_for("the upload", lambda name=name: any(bucket.rglob(name)))
        wait_for("the commit", lambda: "records_uploaded" in node.output.read_text())
    return node, bucket, settings


def test_a_node_has_the_wrong_bucket(operator):
    node, _, settings = node_with_bucket(operator, [ORDERS[:20]], workers=2)
    (other := operator.directory / "other").mkdir()
    node.process.send_signal(signal.SIGTERM)
    node.process.wait()
    node.configure([], expect=1, **settings | {"object_storage": str(other)})
    node.start()
    operator.repeats(node)
    node.process.send_signal(signal.SIGTERM)
    node.process.wait()
    node.configure([], expect=1, **settings)
    operator.starts(node)
    operator.repeats(node)
    assert operator.orders() == ORDERS[:20]
    assert not any(other.rglob("*-*-*-*"))


def test_objects_are_lost(operator):
    node, bucket, _ = node_with_bucket(operator, [ORDERS, [b"later"]])
    next(bucket.rglob("*-*-100-????????")).unlink()
    operator.repeats(node, code=1)
    with operator.client() as client:

        def problems():
            return {each.name for each in client.cluster_status().problems}

        wait_for("the problem", lambda: "ObjectsLost" in problems())
        operator.runs(node)
        operator.runs(node)
        wait_for("its end", lambda: "ObjectsLost" not in problems())


def test_retention_has_passed_a_consumer_group(operator):
    (node,) = operator.cluster(1)
    consume = "consume", "orders", "--group", "billing", "--count"
    succeed(operator.servers, *consume, "41")
    with operator.client() as client:
        client.delete_before("orders", 0, 60)
    assert "out of range" in run(operator.servers, *consume, "1").stderr
    operator.runs(node)
    operator.runs(node)
    assert succeed(operator.servers, *consume, "1").startswith("60 ")


def test_a_consumer_group_is_stuck(operator):
    (node,) = operator.cluster(1)
    consume = "consume", "orders", "--group", "billing", "--count"
    succeed(operator.servers, *consume, "41")
    operator.runs(node)
    assert operator.runs(node).startswith("41 ")
    operator.runs(node)
    assert succeed(operator.servers, *consume, "1").startswith("42 ")
