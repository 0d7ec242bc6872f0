"""Suggested commands and completions in the real shells: each text arrives as one argument.

A new message with a command is a line in ``ADVICE``. In the shells, ``quorumlog`` is a script that
only writes down its arguments.
"""

import ast
import copy
import os
import pty
import re
import select
import shutil
import signal
import subprocess
import threading
from contextlib import contextmanager, suppress

import click
import pytest

from chosen_text.texts import ARGUMENTS, LONG, check_terminal_text
from docs.texts import files
from quorumlog._base.quoting import command_line, shell_word
from quorumlog._base.runtime.metrics import Samples
from quorumlog.api.admin import open_transactions
from quorumlog.cli import completion
from quorumlog.cli.connect import CliContext, destination
from quorumlog.cli.main import cli
from quorumlog.cli.output import print_error
from quorumlog.client.routing.advice import advise_in_python
from quorumlog.errors import InvalidArgument, UnknownTopic
from quorumlog.server.broker.table_deletion import refusal as deletion_refusal
from quorumlog.server.node.metrics import families
from quorumlog.server.node.metrics.conditions import OVER_TIME, NodeFacts, problems_of
from quorumlog.server.node.metrics.history import History

SHELLS = {"bash": ["--norc"], "zsh": ["-f"], "fish": ["--no-config"]}

# A completion is computed by the test's process, because starting Python for each takes too long.
_SCRIPT = r"""#!/bin/sh
if [ -n "$_QUORUMLOG_COMPLETE" ]; then
    printf '%s\0' "$COMP_WORDS" "$COMP_CWORD" >"$HOME/request"
    cat "$HOME/response"
else
    printf '%s\0' "$@" END >>"$HOME/arguments"
fi
"""


def action_for(family, *labels):
    history = History(OVER_TIME, 0)
    history.add(Samples({family: {labels: 1e6}}), 60)
    [problem] = problems_of(NodeFacts("id", "a", history, 0))
    check_terminal_text(problem.message if family is families.LAG_SECONDS else "")
    return problem.action


ADVICE = {
    "GroupLags": lambda text: action_for(families.LAG_SECONDS, text, "orders"),
    "GroupOutOfRange": lambda text: action_for(families.GROUP_DELETED, text, "orders"),
    "CheckpointOutOfRange": lambda text: action_for(families.CHECKPOINT_DELETED, text, "-orders"),
    "CheckpointLags": lambda text: action_for(families.CHECKPOINT_LAG_SECONDS, text, "-orders"),
    "DeadLetters": lambda text: action_for(families.DEAD_LETTERS, text, "-orders"),
    "DeadLetters of a topic": lambda text: action_for(families.DEAD_LETTERS, "-work", text + "."),
    "UnreviewedLoss": lambda text: action_for(families.LOSS_GUARD, text + "."),
    "QueueBlocked": lambda text: action_for(families.BLOCKED, text, "orders"),
    "TransactionOpenTooLong": open_transactions._action,
    "unknown topic": lambda text: str(UnknownTopic(text)),
    "table in use": lambda text: str(deletion_refusal(text, "is in use")),
}
"""Each returns a message whose last command has the text as a value."""


@pytest.fixture(params=SHELLS)
def shell(request):
    if shutil.which(request.param) is None:
        pytest.skip(f"{request.param} is not installed")
    return request.param


@pytest.fixture
def home(tmp_path, monkeypatch):
    (tmp_path / "quorumlog").write_text(_SCRIPT)
    (tmp_path / "quorumlog").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    for name in ("HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_CACHE_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.setenv("LC_ALL", "C.UTF-8")
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.chdir(tmp_path)
    yield tmp_path
    assert not (tmp_path / "marker").exists()


def calls_in(home):
    """Return the arguments of each call of the script, and forget them."""
    path = home / "arguments"
    data = path.read_bytes() if path.exists() else b""
    path.unlink(missing_ok=True)
    return [os.fsdecode(call).split("\0")[:-1] for call in data.split(b"END\0")[:-1]]


def values_for(arguments):
    """Return what the parser of the command makes of ``arguments``."""
    command = cli
    while isinstance(command, click.Group):
        command, arguments = command.commands[arguments[0]], arguments[1:]
    return command.make_context("quorumlog", arguments, obj=CliContext()).params.values()


def in_fish_too(shell, texts):
    return [text for text in texts if not (shell == "fish" and text.endswith("\n"))]


@pytest.mark.long
@pytest.mark.parametrize("name", ADVICE)
def test_a_printed_command_gets_each_text_as_a_value(name, shell, home, capsys):
    texts = in_fish_too(shell, ARGUMENTS)
    for text in texts:
        print_error(ADVICE[name](text), "FAILED", {}, as_json=False)
    output = capsys.readouterr().err
    check_terminal_text(output)
    commands = [line.split("`")[-2] for line in output.splitlines()]
    (home / "pasted").write_text("\n".join(commands))
    subprocess.run([shell, *SHELLS[shell], "pasted"], check=True)
    for text, arguments in zip(texts, calls_in(home), strict=True):
        assert {text, text + "."} & {*values_for(arguments)}, text[:50]


def test_a_path_that_is_not_utf_8_arrives_whole(shell, home):
    path = os.fsdecode(b"-\xff\x9b %s")
    subprocess.run([shell, *SHELLS[shell], "-c", f"quorumlog {shell_word(path)}"], check=True)
    assert calls_in(home) == [[path]]


def test_a_text_that_a_shell_cannot_pass_on_does_not_become_another_name(shell, home):
    for text in ("billing\0", "billing\n", "billing;touch marker\n"):
        line = command_line("quorumlog group delete {}", text)
        subprocess.run([shell, *SHELLS[shell], "-c", line], check=False, capture_output=True)
    assert ["group", "delete", "billing"] not in calls_in(home)


@pytest.mark.parametrize(
    ("template", "call"),
    [
        ("quorumlog topic create {}", 'create_topic("-a")'),
        ("quorumlog topic create {} --table on", 'create_topic("-a", config={"table": True})'),
        (
            "quorumlog topic alter {} --key-index on",
            'alter_topic("-a", config={"key_index": True})',
        ),
    ],
)
def test_the_advice_in_python_has_a_name_with_a_dash(template, call):
    error = InvalidArgument(f"`{command_line(template, '-a')}`")
    advise_in_python(error, "-a")
    assert str(error) == f"`client.{call}`"


@pytest.mark.long
def test_no_message_puts_a_value_into_a_command_without_quoting():
    faults = []
    for path in files():
        source = path.read_text("utf-8") if path.suffix == ".py" else ""
        faults += [
            f"{path}: {it}" for it in re.findall(r"shlex\.(?:quote|join)|from shlex", source)
        ]
        if "`quorumlog " not in source:
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.JoinedStr):
                text = "".join(map(_outline, node.values))
                faults += [f"{path}: {it}" for it in re.findall(r"`quorumlog [^`]*\0", text)]
    assert faults == [], "use quorumlog._base.quoting.command_line"


def _outline(part):
    """A part of an f-string, with NUL for a value that may be unquoted."""
    if isinstance(part, ast.Constant):
        return part.value
    code = ast.unparse(part.value)
    is_constant = code.isupper()
    return "" if is_constant or code.startswith(("shell_word", "argument_for(")) else "\0"


@contextmanager
def completing(shell, home, groups, monkeypatch):
    """Respond to the script of ``shell`` with ``groups``, which the caller may change."""
    monkeypatch.setitem(completion._NAMES, "GROUP", lambda context: groups)
    root = copy.deepcopy(cli)
    os.mkfifo(home / "request")
    os.mkfifo(home / "response")

    def respond():
        while request := (home / "request").read_bytes().decode():
            words, cursor, _ = request.split("\0")
            monkeypatch.setenv("COMP_WORDS", words)
            monkeypatch.setenv("COMP_CWORD", cursor)
            response = ""
            with suppress(Exception):
                response = completion._response(root, shell) + "\n"
            (home / "response").write_bytes(response.encode())

    thread = threading.Thread(target=respond, daemon=True)
    thread.start()
    try:
        yield
    finally:
        (home / "request").write_bytes(b"")
        thread.join()


@contextmanager
def terminal_of(shell, home):
    """Yield a function that types keys and Enter, and returns the arguments of the command."""
    (home / "setup").write_text(completion._completer(cli, shell).source())
    terminal, side = pty.openpty()
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), side)
    # Fish needs a controlling terminal, which a new session gets by opening one.
    command = ["sh", "-c", 'exec "$@" <>"$0"', os.ttyname(side), shell, *SHELLS[shell], "-i"]
    with subprocess.Popen(command, start_new_session=True, **streams) as process:

        def enter(keys):
            os.write(terminal, keys.encode() + b"\nprintf 'RE%s\\n' ADY\n")
            shown = b""
            while b"READY" not in shown:
                assert select.select([terminal], [], [], 30)[0], (keys, shown)
                shown += os.read(terminal, 65_536)
            return calls_in(home)

        try:
            enter("autoload compinit; compinit -uD; bindkey -e" if shell == "zsh" else "")
            enter("source ./setup")
            yield enter
        finally:
            process.send_signal(signal.SIGKILL)
            os.close(terminal)
            os.close(side)


@pytest.mark.slow
def test_tab_completes_each_text_as_one_argument_or_not_at_all(shell, home, monkeypatch):
    groups = []
    with completing(shell, home, groups, monkeypatch), terminal_of(shell, home) as enter:
        plain = ["plain", "team/app-1.x_y+z", "größe日本", LONG[:300]]
        for text in sorted({*ARGUMENTS, *plain, "a,b"} - {LONG}):
            groups[:] = [text]
            offered = groups if text in plain else []
            for line, expected in {
                "group describe \t": ["group", "describe", *offered],
                "group describe -- \t": ["group", "describe", "--", *offered],
                "consume t --group=\t": ["consume", "t", "--group=" + "".join(offered)],
            }.items():
                assert enter(f"quorumlog {line}") == [expected]


@pytest.mark.slow
def test_tab_continues_a_name_that_is_partly_typed(shell, home, monkeypatch):
    groups = []
    with completing(shell, home, groups, monkeypatch), terminal_of(shell, home) as enter:
        for keys, *groups[:] in [
            ("bil\t", "billing", "billing;touch marker"),
            ("'bil\t", "billing", "billing';touch marker;'"),
            ('"bil\t', "billing", "billing$(touch marker)"),
            ("a\t1\t", "a.b.1x", "a.b.2x"),
            # The text after a colon or an equals sign is not a name of its own.
            ("team:a\t", "team:a", "team:a;touch marker", "app"),
            ("k=\t", "k=", "k=v;touch marker", "v"),
        ]:
            assert enter(f"quorumlog group describe {keys}") == [["group", "describe", groups[0]]]


@pytest.mark.slow
def test_tab_asks_the_server_that_the_line_names(shell, home, monkeypatch):
    asked = []
    with completing(shell, home, [], monkeypatch), terminal_of(shell, home) as enter:
        monkeypatch.setitem(
            completion._NAMES, "GROUP", lambda it: asked.append(destination(it)[0]) or ["billing"]
        )
        for option in ("--server a.invalid:1", "--server=a.invalid:1", "--server '[::1]:1'"):
            [arguments] = enter(f"quorumlog group describe {option} \t")
            assert arguments[-1] == "billing"
            assert asked.pop() == [option[len("--server ") :].strip("'")]
