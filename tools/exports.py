"""Writes ``__all__`` and ``_LAZY`` of ``quorumlog/__init__.py`` from its imports: `make pages`.

The imports are the only list of the public names that is written by hand. Those under
``if TYPE_CHECKING`` do not run, so ``_LAZY`` tells the package where to find each one when a
program first uses it. Both tables are literals in the source: type checkers only understand a
literal ``__all__``, and parsing the source at run time would slow down every start of a program.

With ``--check``, the tool changes nothing, and fails if the file is out of date.
"""

import ast
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

PATH: Final = Path(__file__).parents[1] / "src/quorumlog/__init__.py"
MARK: Final = (
    "# tools/exports.py writes the rest of this file from the imports: run `make pages`.\n"
)


def main() -> None:
    source = PATH.read_text("utf-8")
    text = generated(source)
    if text == source:
        return
    if "--check" in sys.argv:
        sys.exit(f"{PATH} is out of date: run `make pages`")
    PATH.write_text(text, "utf-8")


def generated(source: str) -> str:
    """Return ``source``, the text of ``__init__.py``, with up-to-date tables after ``MARK``."""
    by_hand = source[: source.index(MARK)]
    statements = ast.parse(by_hand).body
    [for_type_checkers] = [
        statement
        for statement in statements
        if isinstance(statement, ast.If) and ast.unparse(statement.test) == "TYPE_CHECKING"
    ]
    lazy = _origins(for_type_checkers.body)
    names = sorted(["__version__", *_origins(statements), *lazy], key=_order_of_ruff)
    lines = [
        "__all__ = [",
        *(f'    "{name}",' for name in names),
        "]",
        "",
        "_LAZY = {",
        *(f'    "{name}": "{lazy[name]}",' for name in names if name in lazy),
        "}",
    ]
    return by_hand + MARK + "\n" + "\n".join(lines) + "\n"


def _origins(statements: Iterable[ast.stmt]) -> dict[str, str]:
    """Return the names that ``statements`` import from quorumlog, each with its module."""
    origins = {}
    for statement in statements:
        if not isinstance(statement, ast.ImportFrom):
            continue
        module = statement.module or ""
        if not module.startswith("quorumlog."):
            continue
        for alias in statement.names:
            origins[alias.name] = module
    return origins


def _order_of_ruff(name: str) -> tuple[bool, str]:
    """Sort as ruff's rule RUF022 demands: constants, then classes, then functions."""
    is_constant = name.isupper()
    return not is_constant, name


if __name__ == "__main__":
    main()
