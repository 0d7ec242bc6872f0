"""Errors of commands: one line that says what to do, and the right exit code."""

import codecs
import io
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from cli.runner import invoke
from quorumlog.cli import topic as topic_module
from quorumlog.cli.output import take_any_text
from support.hooked_cluster import HookedCluster


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["frobnicate"], "No such command 'frobnicate': see `quorumlog --help`"),
        (
            ["--frobnicate", "topic", "list"],
            "No such option '--frobnicate': see `quorumlog --help`",
        ),
        (
            ["--server", "node1:7400", "topic", "list"],
            "--server must follow the command, as in `quorumlog COMMAND --server ...`",
        ),
        (
            ["topic", "--json", "list"],
            "--json must follow the command, as in `quorumlog topic COMMAND --json ...`",
        ),
        (["topic", "create"], "Missing argument 'NAME'"),
        (["topic", "create", "t", "--partitions", "0"], "--partitions"),
        (["topic", "create", "t", "--fsync", "never"], "--fsync"),
        (
            ["topic", "list", "--server", "nohost"],
            "a server must be HOST:PORT, for example 127.0.0.1:7400, not 'nohost'",
        ),
        (["topic", "list", "--timeout", "0"], "--timeout"),
        (["consume", "t", "--from", "yesterday"], "'yesterday' is not earliest, latest"),
        (["consume", "t", "--from", "2013-07-01 10.30"], "10.30' is not earliest, latest"),
        (["consume", "t", "--count", "0"], "--count"),
        (["consume", "t", "--output", "xml"], "--output"),
        (["produce", "t", "/no/such/file"], "'/no/such/file' does not exist"),
        (["produce", "t", "--key-sep", ""], "--key-sep: the separator must not be empty"),
        (["serve", "--listen", "nonsense"], "listen must be HOST:PORT"),
        (["serve", "--http", "7480"], "http must be HOST:PORT, auto or off, not '7480'"),
        (["serve", "--config", "/no/such.toml"], "/no/such.toml cannot be read"),
        (["serve", "--bootstrap-expect", "x"], "--bootstrap-expect"),
        (["serve", "--bootstrap-expect", "-1"], "bootstrap_expect must be 0 to 9, not -1"),
        (["serve", "--join", "a:1,b:2"], "--join A:7946 --join B:7946"),
        (["dev", "--nodes", "0"], "--nodes"),
    ],
)
def test_wrong_usage_is_one_line_and_exit_code_2(
    cluster: HookedCluster, arguments: list[str], text: str
) -> None:
    outcome = invoke(cluster, *arguments)
    assert outcome.code == 2
    assert outcome.out == ""
    assert len(outcome.error_lines) == 1
    assert text in outcome.err


@pytest.mark.parametrize(
    ("arguments", "commands"),
    [
        ([], ["serve", "topic"]),
        (["topic"], ["create", "trim"]),
        (["cluster"], ["status", "drain"]),
        (["log"], ["verify", "repair"]),
    ],
)
def test_a_group_without_a_subcommand_prints_its_help(
    cluster: HookedCluster, arguments: list[str], commands: list[str]
) -> None:
    outcome = invoke(cluster, *arguments)
    assert (outcome.code, outcome.out) == (2, "")
    assert outcome.error_lines[0].startswith("Usage: quorumlog")
    shown = {line.split()[0] for line in outcome.error_lines if line.startswith("  ")}
    assert shown >= set(commands)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["topic", "describe", "nosuch"], "create it with `quorumlog topic create nosuch`"),
        (["topic", "create", "a/b"], "is not a valid topic name"),
        (["produce", "nosuch"], "topic 'nosuch' does not exist"),
        (
            ["produce", "t", "--partition", "9"],
            "topic 't' has no partition 9: its partitions are 0 to 0",
        ),
        (["consume", "nosuch"], "topic 'nosuch' does not exist"),
        (["consume", "t", "--partition", "9"], "no partition 9"),
        (["consume", "t", "--from", "7"], "offset 7 is out of range: this log has offsets"),
    ],
)
def test_failures_are_one_line_and_exit_code_1(
    cluster: HookedCluster, arguments: list[str], text: str
) -> None:
    cluster.add_topic("t")
    outcome = invoke(cluster, *arguments, stdin=b"line\n")
    assert outcome.code == 1
    assert len(outcome.error_lines) == 1
    assert outcome.err.startswith("quorumlog: ")
    assert text in outcome.err


def test_an_unreachable_server_is_an_error_that_says_what_to_do() -> None:
    outcome = invoke(None, "topic", "list", "--timeout", "0.1")
    assert outcome.code == 1
    assert "no quorumlog node answers at node1:7400" in outcome.err
    assert "quorumlog serve" in outcome.err
    assert len(outcome.error_lines) == 1


def test_errors_with_json_have_the_reason(cluster: HookedCluster) -> None:
    outcome = invoke(cluster, "topic", "describe", "nosuch", "--json")
    error = json.loads(outcome.err)
    assert (error["error"], error["details"]) == ("UNKNOWN_TOPIC", {"topic": "nosuch"})
    usage = json.loads(invoke(cluster, "topic", "list", "--json", "--server", "x").err)
    assert usage["error"] == "USAGE"


def test_a_bug_is_one_line(cluster: HookedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise ZeroDivisionError("oops")

    monkeypatch.setattr(topic_module, "print_table", fail)
    outcome = invoke(cluster, "topic", "list")
    assert outcome.code == 1
    assert outcome.error_lines == [
        "quorumlog: this is a bug in quorumlog: ZeroDivisionError: oops "
        "(`python -X dev -m quorumlog ...` shows where)"
    ]


def test_the_server_flag_takes_precedence_over_the_environment(cluster: HookedCluster) -> None:
    cluster.kill("node1:7400")
    outcome = invoke(cluster, "topic", "list", "--server", "node2:7400", "--server", "node3:7400")
    assert outcome.code == 0
    assert {address for address, _ in cluster.calls} <= {"node2:7400", "node3:7400"}


def run_python(*arguments: str, **options: Any) -> "subprocess.CompletedProcess[str]":
    source = Path(__file__).parents[2]
    environment = {**os.environ, "PYTHONPATH": f"{source / 'src'}:{source / 'tests'}"}
    return subprocess.run(
        [sys.executable, *arguments],
        capture_output=True,
        text=True,
        env=environment,
        timeout=60,
        check=False,
        **options,
    )


@pytest.mark.long
def test_the_process_returns_the_exit_codes() -> None:
    helped = run_python("-m", "quorumlog", "--help")
    assert helped.returncode == 0
    assert "consume" in helped.stdout
    assert run_python("-m", "quorumlog", "--version").stdout.startswith("quorumlog 0.")
    assert run_python("-m", "quorumlog", "topic", "nosuch").returncode == 2
    failed = run_python(
        *("-m", "quorumlog", "topic", "list", "--server", "127.0.0.1:1", "--timeout", "0.1")
    )
    assert failed.returncode == 1
    assert len(failed.stderr.splitlines()) == 1


@pytest.mark.long
def test_output_is_escaped_for_a_terminal_without_utf_8(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PYTHONIOENCODING", "latin-1")
    script = (
        "from quorumlog.cli.main import run; from quorumlog.cli.output import print_json; "
        "codes = [run([*command, '--help']) for command in ([], ['serve'], ['cluster', 'move'])]; "
        "print('\u2026', '\u00fc'); print_json(['\U0001f600']); assert codes == [0, 0, 0], codes"
    )
    outcome = run_python("-c", script, encoding="latin-1")
    assert (outcome.returncode, outcome.stderr) == (0, "")
    *helps, text, document = outcome.stdout.splitlines()
    assert "\\u" not in "".join(helps)
    assert text == "\\u2026 \u00fc"
    assert json.loads(document) == ["\U0001f600"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("encoding", "shown"),
    [("", b"\\xe9\\u20ac"), ("latin-1", b"\xe9\\u20ac")],
    ids=["C", "latin-1"],
)
def test_records_with_accents_are_printed_in_any_locale(
    encoding: str, shown: bytes, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    variables = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    for name, value in {**variables, "PYTHONIOENCODING": encoding}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("QUORUMLOG_SERVER", f"file:{tmp_path / 'data'}?exclusive=1")
    (tmp_path / "both.txt").write_bytes("é€\n".encode())
    (tmp_path / "latin.txt").write_bytes("é\n".encode())
    script = """
from quorumlog.cli.main import run
for command in (
    "topic create t",
    "produce t latin.txt --dry-run --json",
    "produce t both.txt --dry-run",
    "produce t both.txt",
    "consume t --from earliest --count 1 --output raw",
):
    assert run(command.split()) == 0, command
"""
    outcome = run_python("-c", script, encoding="latin-1", cwd=tmp_path)
    assert outcome.returncode == 0, outcome.stderr
    _, document, *lines, raw = outcome.stdout.encode("latin-1").splitlines()
    assert json.loads(document)["first_records"][0]["value"] == "é"
    assert any(line.endswith(shown) for line in lines)
    assert raw == "é€".encode()


def test_the_bytes_of_an_argument_are_printed_as_they_were(monkeypatch: pytest.MonkeyPatch) -> None:
    output = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(output, "ascii", "surrogateescape"))
    take_any_text()
    print("é".encode().decode("ascii", "surrogateescape") + "é\ud83d", flush=True)
    assert output.getvalue() == b"\xc3\xa9\\xe9\\ud83d\n"
    # All at once: the encoder searches the end of such a run again after each call.
    replace = codecs.lookup_error(sys.stdout.errors or "")
    assert replace(UnicodeEncodeError("ascii", "ééé", 0, 3, "")) == (b"\\xe9" * 3, 3)


@pytest.mark.long
def test_help_does_not_import_grpc_or_the_node() -> None:
    script = (
        "import sys; from quorumlog.cli.main import run; code = run(['topic', '--help']); "
        "heavy = {'grpc', 'rich', 'structlog', 'google.protobuf'}; "
        "print(sorted(heavy & set(sys.modules)), file=sys.stderr); sys.exit(code)"
    )
    outcome = run_python("-c", script)
    assert outcome.returncode == 0
    assert outcome.stderr == "[]\n"


@pytest.mark.long
def test_a_closed_pipe_ends_a_command_without_error() -> None:
    script = (
        "import os, sys; from support.hooked_cluster import HookedCluster; "
        "from quorumlog.cli.connect import CliContext; from quorumlog.cli.main import run; "
        "from support.hooked_cluster import filled; cluster = HookedCluster(); "
        "filled(cluster.add_topic('t')[0], 100, 100); "
        "reader, writer = os.pipe(); os.close(reader); os.dup2(writer, 1); "
        "sys.exit(run(['consume', 't', '--server', 'node1:7400'], CliContext(connector=cluster)))"
    )
    outcome = run_python("-c", script)
    assert (outcome.returncode, outcome.stderr) == (0, "")
