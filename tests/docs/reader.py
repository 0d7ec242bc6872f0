"""Runs the Python and shell examples of a page, and compares what they print."""

import logging
import os
import shlex
import signal
import subprocess
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from docs.examples import ROOT, Example, is_shown
from examples.local_cluster import free_address
from quorumlog import Client, UnknownTopic, tracing
from quorumlog.cli.main import cli, run
from quorumlog.server.node.config import load_config
from quorumlog.testing import Cluster


@contextmanager
def started_nodes(directory: Path) -> Iterator[Cluster]:
    """Four nodes, with their data in ``node-1`` to ``node-4``."""
    with Cluster(nodes=4, directory=directory, http="auto", kafka="auto") as cluster:
        yield cluster


def delete_topics(cluster: Cluster) -> None:
    with Client(*cluster.servers) as client:
        for topic in client.list_topics():
            with suppress(UnknownTopic):  # the previous page has deleted it just now
                client.delete_topic(topic.name, force=True)


class Reader:
    """Tries what a page shows, in the directory ``home``."""

    def __init__(self, home: Path, output: pytest.CaptureFixture[str]) -> None:
        self.home = home
        self.output = output
        self.replaced: dict[str, str] = {}

    def read(self, examples: list[Example], data: Path, cluster: Cluster) -> None:
        """Run the examples of a page with the nodes that have their data in ``data``."""
        self.replaced = {
            "127.0.0.1:7400": cluster.servers[0],
            "127.0.0.1:7480": cluster.nodes[0].http_address,
            "127.0.0.1:9092": cluster.nodes[0].kafka_address,
            "127.0.0.1:7501": free_address(),
            "/var/lib/quorumlog-new": f"{self.home}/new",
            "/var/lib/quorumlog": f"{data}/node-1",
            "/var/lib/": f"{data}/",
            "/backups/": f"{self.home}/",
        }
        os.environ["QUORUMLOG_SERVER"] = ",".join(cluster.servers)
        for example in examples:
            for command in example.preparation:
                self.run_command(command)
            if not example.is_run:
                continue
            if example.file:
                with (self.home / example.file).open("a", encoding="utf-8") as file:
                    file.write(self.adapted(example.content))
            elif example.language == "python":
                printed = self.run_program(example)
                assert example.output in (None, printed), (printed, example)
            else:
                for command, shown in example.commands:
                    if "until its output" in example.comments:
                        printed = first_lines(self.adapted(command), shown.count("\n"))
                    else:
                        printed = self.run_command(command)
                    assert is_shown(printed, shown), (command, printed)

    def adapted(self, text: str) -> str:
        for shown, real in self.replaced.items():
            text = text.replace(shown, real)
        return text

    def run_program(self, example: Example) -> str:
        program = self.adapted(example.content)
        if "until SIGTERM" in example.comments:
            return run_until_stopped(program) + self.printed()
        if "with pytest" in example.comments:
            file = self.home / "test_example.py"
            file.write_text(program, "utf-8")
            # Without this setting, pytest-asyncio prints a warning.
            option = "asyncio_default_fixture_loop_scope=function"
            command = [sys.executable, "-m", "pytest", "-o", option, file]
            return subprocess.check_output(command, text=True)
        # So that a traceback names the line of the page.
        code = compile("\n" * example.line + program, example.page, "exec")
        # quorumlog never raises its deprecation warnings, so they have to be recorded.
        with warnings.catch_warnings(record=True) as shown:
            warnings.filterwarnings("always", category=DeprecationWarning, module="__main__")
            exec(code, {"__name__": "__main__"})
        self.check_diagnostics("".join(map(str, shown)))
        return self.printed()

    def run_command(self, line: str) -> str:
        """Run a line of a shell. Returns what it prints."""
        line = self.adapted(line)
        words = shlex.split(line, comments=True)
        if words[0] == "make":
            # A target that exists is enough.
            subprocess.run([*words, "--dry-run"], cwd=ROOT, stdout=subprocess.DEVNULL, check=True)
        elif words[:2] in (["quorumlog", "serve"], ["quorumlog", "dev"]):
            # They run for ever. Their arguments are checked.
            settings = cli.commands[words[1]].make_context(words[1], words[2:]).params
            if words[1] == "serve":
                settings.pop("stop_at_eof")
                load_config(settings, {}, settings.pop("config"))
        elif words[0] == "quorumlog" and not {"|", ">"} & set(words):
            # In this process: it saves the time to start another one.
            assert run(words[1:]) == 0, (line, self.output.readouterr().err)
        else:
            subprocess.run(["bash", "-o", "pipefail", "-c", line], check=True)
        return self.printed()

    def printed(self) -> str:
        printed, errors = self.output.readouterr()
        self.check_diagnostics(errors)
        return printed

    def check_diagnostics(self, text: str) -> None:
        """An example causes no warning, and prints nothing on standard error."""
        assert text == ""


def first_lines(command: str, count: int) -> str:
    with subprocess.Popen(shlex.split(command), stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout
            return "".join(process.stdout.readline() for _ in range(count))
        finally:
            process.terminate()


def run_until_stopped(program: str) -> str:
    """Stop a program with SIGTERM when it has printed a line. Returns all that it prints."""
    process = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True)
    with process:
        assert process.stdout
        first = process.stdout.readline()
        process.send_signal(signal.SIGTERM)
        rest = process.stdout.read()
    assert process.returncode == 0
    return first + rest


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, Cluster]]:
    directory = tmp_path_factory.mktemp("nodes")
    with started_nodes(directory) as cluster:
        yield directory, cluster


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The working directory and the environment of a ``Reader``."""
    home = tmp_path / "home"
    home.mkdir()
    monkeypatch.chdir(home)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("QUORUMLOG_SERVER", "")
    monkeypatch.setenv("no_proxy", "*")
    # Below a parallel make, another make would warn that it cannot reach the jobserver.
    monkeypatch.delenv("MAKEFLAGS", raising=False)
    logger = logging.getLogger("quorumlog")
    level = logger.level
    yield home
    logger.setLevel(level)
    tracing.disable()
