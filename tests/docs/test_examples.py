"""The Python and shell examples of the manual run, and print what their page shows.

The examples of a page run in order, in one directory, and use nodes that the tests start.
"""

import logging
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from docs.examples import PAGES, ROOT, STATIC, Example, examples, is_shown
from examples.local_cluster import free_address
from quorumlog import Client, UnknownTopic, tracing
from quorumlog.cli.main import cli, run
from quorumlog.server.node.config import load_config
from quorumlog.testing import Cluster

pytestmark = pytest.mark.cluster

CLUSTER_PAGE = ROOT / "docs" / "operations" / "cluster.md"
"""It removes a node, so it has a cluster of its own."""

SHELL_PAGES = [ROOT / "docs" / "operations" / "security.md", ROOT / "docs" / "start.md"]
"""They start their own nodes, so their tests run them with one_shell.py."""

OTHER_PAGES = [it for it in PAGES if examples(it) and it not in (CLUSTER_PAGE, *SHELL_PAGES)]


@contextmanager
def started_nodes(directory: Path) -> Iterator[Cluster]:
    """Four nodes, with their data in ``node-1`` to ``node-4``."""
    with Cluster(nodes=4, directory=directory, http="auto", kafka="auto") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, Cluster]]:
    directory = tmp_path_factory.mktemp("nodes")
    with started_nodes(directory) as cluster:
        yield directory, cluster


class Reader:
    """Tries what a page shows, in the directory ``home``."""

    def __init__(self, home: Path, output: pytest.CaptureFixture[str]) -> None:
        self.home = home
        self.output = output
        self.replaced: dict[str, str] = {}

    def read(self, page: Path, data: Path, cluster: Cluster) -> None:
        """Run the examples of ``page`` with the nodes that have their data in ``data``."""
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
        for example in examples(page):
            for command in example.preparation:
                self.run_command(command)
            if not example.is_run:
                continue
            if example.file:
                with (self.home / example.file).open("a", encoding="utf-8") as file:
                    file.write(self.adapted(example.content))
            elif example.language == "python":
                printed = self.run_program(example)
                assert example.output in (None, printed), example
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
        assert [str(each) for each in shown] == []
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
        assert errors == ""
        return printed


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


@pytest.fixture
def reader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> Iterator[Reader]:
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
    yield Reader(home, capfd)
    logger.setLevel(level)
    tracing.disable()


def test_every_block_is_found() -> None:
    for page in PAGES:
        fences = re.findall(r"^ *```(\w+)$", page.read_text("utf-8"), re.MULTILINE)
        assert len(examples(page)) == len([each for each in fences if each not in STATIC]), page


@pytest.mark.parametrize(
    "page",
    [pytest.param(it, marks=[] if it.stem == "README" else pytest.mark.slow) for it in OTHER_PAGES],
    ids=lambda page: page.stem,
)
def test_the_examples_of_a_page_run(
    page: Path, nodes: tuple[Path, Cluster], reader: Reader
) -> None:
    if "\n$ curl " in page.read_text("utf-8") and not shutil.which("curl"):
        pytest.skip("needs curl")
    data, cluster = nodes
    with Client(*cluster.servers) as client:
        for topic in client.list_topics():
            with suppress(UnknownTopic):  # the previous page has deleted it just now
                client.delete_topic(topic.name, force=True)
    reader.read(page, data, cluster)


@pytest.mark.slow
def test_the_examples_on_managing_a_cluster_run(tmp_path: Path, reader: Reader) -> None:
    with started_nodes(tmp_path) as cluster:
        reader.read(CLUSTER_PAGE, tmp_path, cluster)
