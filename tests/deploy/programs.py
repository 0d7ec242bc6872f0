"""The files in deploy/, and the programs that check them."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"


def program(name: str) -> str:
    """Return its path, or skip the test. ``.ci/install`` installs some programs in .cache."""
    own = f"{ROOT}/.cache/deploy/bin:{ROOT}/.cache/kubernetes/bin"
    found = shutil.which(name, path=f"{own}:{os.environ['PATH']}")
    return found or pytest.skip(f"needs {name}")


def run(*command: str | Path, stdin: str = "") -> "subprocess.CompletedProcess[str]":
    return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=60)


def output(result: "subprocess.CompletedProcess[str]") -> str:
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout
