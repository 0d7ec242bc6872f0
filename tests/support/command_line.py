"""Run the ``quorumlog`` command as a process, as a shell does."""

import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from quorumlog._base.runtime.system import environment_without_settings
from support.forked_command import run_forked

COMMAND = (sys.executable, "-m", "quorumlog")

_TIMEOUT_S = 60


def environment_for(servers: Sequence[str]) -> dict[str, str]:
    """Return the environment of this process with ``servers`` as the only setting of quorumlog."""
    return environment_without_settings() | {"QUORUMLOG_SERVER": ",".join(servers)}


def run(
    servers: Sequence[str], *arguments: str, stdin: str = "", timeout_s: float = _TIMEOUT_S
) -> "subprocess.CompletedProcess[str]":
    """Run a client command until it ends. Any exit code is accepted."""
    return run_forked(arguments, environment_for(servers), stdin=stdin, timeout_s=timeout_s)


def succeed(servers: Sequence[str], *arguments: str, stdin: str = "") -> str:
    """Run a client command and return its standard output. The exit code must be 0."""
    result = run(servers, *arguments, stdin=stdin)
    assert result.returncode == 0, result.stderr
    return result.stdout


def succeed_json(servers: Sequence[str], *arguments: str) -> Any:
    return json.loads(succeed(servers, *arguments, "--json"))


def start(servers: Sequence[str], *arguments: str) -> "subprocess.Popen[str]":
    """Start a client command with pipes for all three streams."""
    return subprocess.Popen(
        [*COMMAND, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment_for(servers),
    )


def serve(
    directory: Path,
    *flags: str,
    settings: Mapping[str, str] | None = None,
    timeout_s: float = 30,
) -> "subprocess.CompletedProcess[str]":
    """Run ``quorumlog serve`` in ``directory`` until it ends by itself."""
    environment = environment_for([]) | {"QUORUMLOG_HTTP": "off"} | dict(settings or {})
    return run_forked(["serve", *flags], environment, directory=directory, timeout_s=timeout_s)
