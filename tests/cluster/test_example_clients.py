"""The clients of examples/clients that ``examples/clients/build.sh`` has built."""

import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

from examples.local_cluster import LocalCluster, NodeProcess
from quorumlog import Client
from support.command_line import succeed
from support.proxies import running_proxy
from support.waiting import wait_for

_CLIENTS = Path(__file__).parents[2] / "examples" / "clients"

COMMANDS = {
    "go": (_CLIENTS / "go/client", [str(_CLIENTS / "go/client")]),
    "node": (_CLIENTS / "node/node_modules", ["node", str(_CLIENTS / "node/main.js")]),
    "java": (
        _CLIENTS / "java/target/lib",
        ["java", "-cp", f"{_CLIENTS}/java/target/classes:{_CLIENTS}/java/target/lib/*", "Main"],
    ),
}
"""For each language, a path that exists if the client is built, and the command that runs it."""


class ExampleClient:
    """A client that appends the lines of its input, and writes all records of the topic to
    ``output``."""

    def __init__(self, process: "subprocess.Popen[str]", output: Path) -> None:
        self._process = process
        self._output = output

    def append(self, line: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(line + "\n")
        self._process.stdin.flush()

    def terminate(self) -> int:
        self._process.terminate()
        return self._process.wait(60)

    def read(self) -> list[str]:
        """Return a line ``PARTITION OFFSET VALUE`` for each record that was read."""
        assert self._process.poll() is None, self._output.read_text()
        return self._output.read_text().splitlines()


@contextmanager
def started(language: str, servers: list[str], topic: str, output: Path) -> Iterator[ExampleClient]:
    command = [
        *COMMANDS[language][1],
        ",".join(servers),
        topic,
        f"{language}-{topic}",
        f"{language}-{topic}-events",
    ]
    with output.open("w") as file:
        process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=file, stderr=subprocess.STDOUT, text=True
        )
    try:
        yield ExampleClient(process, output)
    finally:
        process.kill()
        process.communicate()


@pytest.mark.slow
def test_clients_in_other_languages_continue_while_nodes_are_killed_drained_and_stopped(
    cluster: LocalCluster, client: Client, tmp_path: Path
) -> None:
    """Each client appends to the same topic and reads it. All must read each line once, in the same
    order. Each also has a group, whose member must append one event for each line."""
    languages = [language for language, (built, _) in COMMANDS.items() if built.exists()]
    if not languages:
        pytest.skip("none is built: run examples/clients/build.sh")
    client.create_topic("spoken", partitions=1, replicas=3)

    def leader() -> NodeProcess:
        def look() -> NodeProcess | None:
            led_by = client.describe_topic("spoken").partitions[0].leader
            nodes = client.cluster_status().nodes
            return next((cluster.node_at(n.address) for n in nodes if n.id == led_by), None)

        return wait_for("a leader", look)

    first = leader()
    servers = sorted(cluster.servers, key=lambda server: server != first.listen)
    with ExitStack() as stack:
        clients = {
            language: stack.enter_context(started(language, servers, "spoken", tmp_path / language))
            for language in languages
        }
        appended: list[str] = []

        def has_all_events(language: str) -> bool:
            clients[language].read()  # it has not exited
            events = client.event_store(f"{language}-spoken-events").read_all()
            return [each.stream for each in events] == [
                f"line-0-{at}" for at in range(len(appended))
            ]

        def has_committed(language: str) -> bool:
            return client.group(f"{language}-spoken").describe().lag == 0

        def exchange(stage: str) -> None:
            """Append some lines with each client, and wait until all clients have read them."""
            for number in range(5):
                for language, each in clients.items():
                    appended.append(f"{language} {stage} {number}")
                    each.append(appended[-1])
            for language, each in clients.items():
                wait_for(f"{language} {stage}", lambda each=each: len(each.read()) >= len(appended))
                wait_for(f"events of {language} {stage}", partial(has_all_events, language))

        exchange("before")
        first.kill()
        exchange("killed")
        first.start()
        first.wait_serving()
        second = leader()
        succeed(cluster.servers, "cluster", "drain", second.name, "--wait", "20")
        try:
            exchange("drained")
        finally:
            succeed(cluster.servers, "cluster", "drain", second.name, "--undo")
        # All clients connected to this node after the first one was killed.
        cluster.node_at(servers[1]).terminate()
        exchange("stopped")
        for language in languages:
            wait_for(f"the commit of {language}", partial(has_committed, language))
        # With its records, the partition also forgets producers. So each client needs a new
        # producer id.
        client.delete_before("spoken", 0, len(appended))
        exchange("trimmed")

        seen = [each.read() for each in clients.values()]
        assert all(lines == seen[0] for lines in seen)
        assert [line.split(" ", 2)[:2] for line in seen[0]] == [
            ["0", str(offset)] for offset in range(len(appended))
        ]
        assert sorted(line.split(" ", 2)[2] for line in seen[0]) == sorted(appended)


@pytest.mark.slow
@pytest.mark.parametrize("language", COMMANDS)
def test_a_client_resumes_the_streams_that_a_proxy_cuts_off(
    cluster: LocalCluster, client: Client, tmp_path: Path, language: str
) -> None:
    """The body limit allows a member about 20 acknowledgements, and the idle timeout is shorter
    than the interval of the node's heartbeats."""
    if not COMMANDS[language][0].exists():
        pytest.skip("it is not built: run examples/clients/build.sh")

    def tighten(text: str) -> str:
        return re.sub(r"(client_max_body_size) \w+", r"\1 170", text).replace(" 1d", " 2s")

    topic = client.create_topic(f"cut-{language}").name
    store = client.event_store(f"{language}-{topic}-events")
    with (
        running_proxy("nginx, HTTP/2", cluster.servers, edit=tighten) as address,
        started(language, [address], topic, tmp_path / "output") as example,
    ):
        for offset in range(30):
            example.append("line")
            wait_for("the line", lambda offset=offset: len(example.read()) > offset)
            store.wait_for(stream=f"line-0-{offset}", timeout_s=60)
            if offset == 25:
                time.sleep(4)  # twice the idle timeout, so that the proxy closes the streams
        assert example.read() == [f"0 {offset} line" for offset in range(30)]


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3000], ids=["idle", "busy"])
@pytest.mark.parametrize("language", COMMANDS)
def test_at_sigterm_a_member_commits_exactly_what_it_has_handled_and_leaves(
    cluster: LocalCluster, client: Client, tmp_path: Path, language: str, count: int
) -> None:
    if not COMMANDS[language][0].exists():
        pytest.skip("it is not built: run examples/clients/build.sh")
    topic = client.create_topic(f"stop-{language}-{count}").name
    with client.producer(topic) as producer:
        producer.send_many([(b"k", b"line")] * count)
    store = client.event_store(f"{language}-{topic}-events")
    with started(language, cluster.servers, topic, tmp_path / "output") as example:
        store.wait_for(stream="line-0-0", timeout_s=60)
        assert example.terminate() == (143 if language == "java" else 0)
    group = client.group(f"{language}-{topic}").describe()
    assert not group.members
    assert group.lag == count - len(list(store.read_all()))
