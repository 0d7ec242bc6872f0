"""A node with a network loads its core at its start."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

from support.packages import BROKER_PACKAGES

PROGRAM = """
import sys, quorumlog.server.node.node
for name, module in sys.modules.items():
    print(name, getattr(module, "__file__", ""))
"""
CORE = tuple(
    f"quorumlog.{name}." for name in ("api", *BROKER_PACKAGES, "replication", "_shared.tables")
)


def imports_in_functions(path):
    for function in ast.walk(ast.parse(Path(path).read_text())):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            yield from (it.module for it in ast.walk(function) if isinstance(it, ast.ImportFrom))


@pytest.mark.slow
def test_a_node_has_loaded_what_its_core_imports_at_a_first_use():
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=120)
    loaded = dict(line.split(" ", 1) for line in output.splitlines())
    core = [path for name, path in loaded.items() if name.startswith(CORE)]
    late = {module for path in core for module in imports_in_functions(path)}
    assert not late - loaded.keys(), "add them to node/all_parts.py"
