"""A node that gives up root imports beforehand all that it could need."""

import ast
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from quorumlog._base.runtime.interpreter import is_installed

PROGRAM = """
import sys
from quorumlog.local import owner
owner._import_whole_node()
print(*sys.modules)
"""


def imported_names(node):
    """Yield all that the statements below ``node`` import at run time, also in functions."""
    match node:
        case ast.Import():
            yield from (each.name for each in node.names)
        case ast.ImportFrom():
            yield node.module
            yield from (f"{node.module}.{each.name}" for each in node.names)
        case ast.If(test=ast.Name("TYPE_CHECKING")) | ast.expr():
            pass
        case _:
            for child in ast.iter_child_nodes(node):
                yield from imported_names(child)


@pytest.mark.slow
def test_every_module_that_the_source_of_the_node_names_is_imported():
    needed, waiting = set(), {"quorumlog.local.directory"}
    while waiting:
        name = waiting.pop()
        needed.add(name)
        if name.startswith("quorumlog."):
            tree = ast.parse(Path(find_spec(name).origin).read_bytes())
            waiting.update(filter(is_installed, set(imported_names(tree)) - needed))
    imported = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True, timeout=120)
    assert {"tomllib", "quorumlog.api.backup_service"} <= needed
    assert needed - set(imported.split()) == set()
