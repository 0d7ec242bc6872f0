"""Completion in the real shells. Those that are not installed are skipped."""

import os
import pty
import select
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from quorumlog.testing import Cluster
from support.command_line import environment_for, succeed
from support.forked_command import run_forked

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

# A busy machine must not reach the time limit, which has its own test.
_PATIENT_COMMAND = f"""#!/bin/sh
exec '{sys.executable}' -c '
from quorumlog.cli import completion, main
completion._TIMEOUT_S = 25
main.main()' "$@"
"""

# Each shell completes a typed line at Tab. The function `show` then prints the words.
_SETUP = {
    "bash": (["--norc", "-i"], 'eval "$(quorumlog completion bash)"'),
    "zsh": (["-f", "-i"], 'autoload compinit; compinit -uD; eval "$(quorumlog completion zsh)"'),
}


@pytest.fixture(scope="module")
def server():
    with Cluster(1) as cluster:
        client = cluster.client()
        client.create_topic("orders")
        client.table("offers").put("tea", b"3")
        with client.producer("orders") as producer:
            producer.send(b"one")
        with client.queue("orders", group="shipping") as queue:
            queue.get().reject("broken")
        yield cluster.servers[0]


@pytest.fixture
def environment(server, tmp_path, monkeypatch):
    """The default server accepts connections, and never responds."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "settings"))
    (tmp_path / "quorumlog").write_text(_PATIENT_COMMAND)
    (tmp_path / "quorumlog").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    succeed([], "context", "add", "prod", "--server", server)
    (tmp_path / "secret.token").touch()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        variables = {"HOME": str(tmp_path), "XDG_DATA_HOME": str(tmp_path), "TERM": "dumb"}
        yield environment_for([f"127.0.0.1:{silent.getsockname()[1]}"]) | variables


def completed_at_a_terminal(shell, lines, environment):
    """Type each line and Tab, and return the last word of what the shell then has."""
    flags, setup = _SETUP[shell]
    terminal, side = pty.openpty()
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), side)
    home = Path(environment["HOME"])
    with subprocess.Popen(
        [shell, *flags], env=environment, cwd=home, start_new_session=True, **streams
    ) as process:
        printed = b""

        def enter(keys):
            nonlocal printed
            os.write(terminal, keys.encode() + b"; printf 'RE%s\\n' ADY\n")
            while b"READY" not in printed:
                assert select.select([terminal], [], [], 30)[0], printed
                printed += os.read(terminal, 4096)
            printed = b""

        try:
            # Ctrl-A moves to the start of the line, so that `echo` gets the completed words.
            enter(f"{setup}; set -o emacs")
            for line in lines:
                enter(f"{line}\t\x01echo \x05 >>words")
        finally:
            process.send_signal(signal.SIGKILL)
            os.close(terminal)
            os.close(side)
    return [line.split()[-1] for line in (home / "words").read_text().splitlines()]


def completed_by_fish(line, environment):
    script = "quorumlog completion fish | source; complete --do-complete $argv[1]"
    command = ["fish", "--no-config", "-c", script, line]
    output = subprocess.check_output(command, env=environment, cwd=environment["HOME"], text=True)
    return " ".join(each.partition("\t")[0] for each in output.splitlines())


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_a_shell_completes_commands_options_files_and_names(shell, server, environment):
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    expected = {
        "quorumlog topic des": "describe",
        "quorumlog topic list --token-": "--token-file",
        "quorumlog topic list --token-file sec": "secret.token",
        "quorumlog topic list --context=p": "--context=prod",
        "quorumlog context use ": "prod",
        f"quorumlog topic describe --server {server} of": "offers",
        "X=1 quorumlog group describe --context prod ": "shipping",
    }
    if shell == "fish":
        found = [completed_by_fish(line, environment) for line in expected]
    else:
        found = completed_at_a_terminal(shell, expected, environment)
    assert found == list(expected.values())


def as_from_bash(line):
    """Return the variables that the script for bash sets, with the cursor at the end."""
    words = ["quorumlog", *line.split(" ")]
    typed = {"COMP_WORDS": "\n".join(words), "COMP_CWORD": str(len(words) - 1)}
    return typed | {"_QUORUMLOG_COMPLETE": "bash_complete"}


def test_each_parameter_gets_its_kind_of_names(environment):
    for line, expected in {
        "consume --context prod ": ["offers", "orders", "orders.shipping.dead-letters"],
        "kv get --context prod ": ["offers"],
        "topic create --context prod ": [],
        "group reset shipping --context prod --topic of": ["offers"],
        "work a:b --context prod --group ": ["shipping"],
        "topic alter t --cleanup c": ["compact"],
    }.items():
        variables = environment | as_from_bash(line)
        output = subprocess.check_output(["quorumlog"], env=variables, text=True)
        assert output.split() == [f"plain,{name}" for name in expected], line


def test_a_failure_or_a_wait_without_end_offers_nothing(environment, tmp_path):
    os.mkfifo(tmp_path / "pipe")
    for flags in (
        "",
        "--context unknown",
        f"--context prod --token-file {tmp_path}/pipe",
        f"--server file:{tmp_path}/data",
    ):
        variables = environment | as_from_bash(f"consume {flags}".strip() + " ")
        result = run_forked([], variables, timeout_s=20)
        assert (result.returncode, result.stdout.split(), result.stderr) == (0, [], "")
    assert not (tmp_path / "data").exists()


def test_a_saved_script_of_release_0_8_gets_nothing_and_runs_no_command(environment):
    variables = environment | {"_QUORUMLOG_COMPLETE": "bash"}
    result = run_forked(["--version"], variables, timeout_s=20)
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")
