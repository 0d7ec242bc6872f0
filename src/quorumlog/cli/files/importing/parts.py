"""Finds the files of an import: those that the command names, and the parts in its directories.

Spark, DuckDB and pyarrow write a table as a directory of Parquet files. They may take columns out
of the files and put them into the names of subdirectories ("Hive partitions")::

    sales/_SUCCESS
    sales/year=2024/part-0.parquet
    sales/year=2024/.part-0.parquet.crc

A *part* is one file of such a directory. A *partition* here is a directory with a name such as
``year=2024``, and has nothing to do with the partitions of a topic.
"""

import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from itertools import takewhile
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes

from quorumlog.cli.files.source import Source
from quorumlog.errors import InvalidArgument

STDIN: Final = "-"

_NULL: Final = "__HIVE_DEFAULT_PARTITION__"
"""The value in the name of a directory that means null."""
_INTEGER: Final = re.compile(r"0|-?[1-9][0-9]{0,17}")
"""No leading zeros, and at most 18 digits, so that the number fits into 64 bits."""
_TABLE_LOGS: Final = {"_delta_log": "Delta Lake", ".hoodie": "Hudi"}
"""Such a table keeps the files of deleted rows, and only its log says which files count."""


class InputFile(NamedTuple):
    """One file of an import.

    Attributes:
        name: its path as the user would write it, or ``STDIN``.
        directory: the argument in which it was found. None if the user has named the file itself.
        path_columns: the columns in its path. They apply if the file is Parquet.
    """

    name: str
    directory: str | None
    path_columns: Mapping[str, str | int | None]


def input_files(arguments: Sequence[str]) -> list[InputFile]:
    """Return the files in the order of ``arguments``, each directory replaced by its parts."""
    files = []
    for argument in arguments:
        if argument == STDIN or not os.path.isdir(argument):
            columns = _columns_in(_partitions_ending_in(Path(argument).parent))
            files.append(InputFile(argument, None, {} if argument == STDIN else columns))
            continue
        root = Path(argument)
        parts = list(_parts_in(root))
        if not parts:
            raise InvalidArgument(f"the directory {argument} has no Parquet files")
        for part in parts:
            directories = [*_partitions_ending_in(root), *part.relative_to(root).parent.parts]
            files.append(InputFile(str(part), argument, _columns_in(directories)))
    _check_distinct(files)
    return _with_integers(files)


def opened(file: InputFile, cleanup: ExitStack) -> Source:
    """Open ``file``. ``cleanup`` closes it."""
    if file.name == STDIN:
        return Source(sys.stdin.buffer, cleanup)
    return Source(cleanup.enter_context(open(file.name, "rb")), cleanup)


def _parts_in(directory: Path) -> Iterator[Path]:
    for path in sorted(directory.iterdir(), key=_natural_order):
        if path.name in _TABLE_LOGS:
            raise InvalidArgument(
                f"{directory} is a table of {_TABLE_LOGS[path.name]}, whose files also have "
                "deleted rows: export the table as plain Parquet, and import that"
            )
        is_hidden = path.name.startswith((".", "_"))
        if path.is_dir():
            if _is_partition(path.name) or not is_hidden:
                yield from _parts_in(path)
        elif not is_hidden:
            yield path


def _natural_order(path: Path) -> list[str | int]:
    """Sorts ``part-2`` before ``part-10``. Text and numbers alternate in each such list."""
    pieces = re.split("([0-9]+)", path.name)
    order = [int(piece) if position % 2 else piece for position, piece in enumerate(pieces)]
    # The name itself decides between `part-01` and `part-1`.
    return [*order, -1, path.name]


def _is_partition(name: str) -> bool:
    return "=" in name[1:]


def _partitions_ending_in(directory: Path) -> list[str]:
    """Return ``a=1`` and ``b=2`` for ``/data/a=1/b=2``."""
    names = Path(os.path.abspath(directory)).parts
    return list(takewhile(_is_partition, reversed(names)))[::-1]


def _columns_in(directories: Sequence[str]) -> dict[str, str | None]:
    columns = {}
    for directory in filter(_is_partition, directories):
        name, _, value = directory.partition("=")
        columns[_unescaped(name)] = None if value == _NULL else _unescaped(value)
    return columns


def _unescaped(text: str) -> str:
    """Return ``a/b`` for ``a%2Fb``. What would not be UTF-8 stays escaped, and so loses nothing."""
    written = os.fsencode(text)
    try:
        return unquote_to_bytes(written).decode()
    except UnicodeDecodeError:
        return quote(written, safe="%")


def _with_integers(files: list[InputFile]) -> list[InputFile]:
    """A path has no types. A column becomes integers if no value would lose a character by that."""
    text_columns = {
        name
        for file in files
        for name, value in file.path_columns.items()
        if value is not None and not _INTEGER.fullmatch(str(value))
    }
    typed = []
    for file in files:
        columns = dict(file.path_columns)
        for name, value in file.path_columns.items():
            if value is not None and name not in text_columns:
                columns[name] = int(value)
        typed.append(file._replace(path_columns=columns))
    return typed


def _check_distinct(files: Sequence[InputFile]) -> None:
    seen = set()
    for file in files:
        path = os.path.realpath(file.name)
        if path in seen:
            raise InvalidArgument(f"the command names {file.name} twice: pass it once")
        seen.add(path)
