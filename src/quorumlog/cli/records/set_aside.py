"""``--store-rejects``: writes the bad rows of an import to a file, and says how to import them.

``import_run.py`` calls :func:`set_aside` after it has checked all files.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

from quorumlog._base.quoting import command_line
from quorumlog.cli.files.rows import BadRow, Excerpt, Notify
from quorumlog.cli.output import plural
from quorumlog.cli.records.file_options import given_arguments
from quorumlog.cli.records.import_plan import Step
from quorumlog.cli.records.produce_request import Request
from quorumlog.errors import InvalidArgument

SHOWN_REASONS: Final = 10


def set_aside(request: Request, format: str, steps: Sequence[Step], notify: Notify) -> int:
    """Add the bad rows to the file of ``--store-rejects``, and return how many that were.

    This precedes the first append, so an interrupted command has lost none. A repeated command adds
    only the rows that are new, unless the file is gone.
    """
    steps = [step for step in steps if step.file.bad_rows]
    if request.store_rejects is None or not steps:
        return 0
    excerpt = _common_excerpt(steps)
    rejects = _RejectsFile(request.store_rejects, excerpt.header)
    if not rejects.exists:
        steps = [step._replace(old_bad_rows=0) for step in steps]
    count = sum(step.file.bad_rows - step.old_bad_rows for step in steps)
    if not count:
        notify("an earlier command has set the bad rows aside")
        return 0
    rejects.add(lambda: new_bad_rows(steps))
    for row in islice(new_bad_rows(steps), SHOWN_REASONS):
        notify(f"set aside: {row.reason}")
    if count > SHOWN_REASONS:
        more = plural(count - SHOWN_REASONS, "more row")
        notify(f"set aside: {more}, whose reasons --dry-run lists")
    command = _command_for(request, request.store_rejects, format, excerpt)
    notify(
        f"correct the rows in {request.store_rejects}, connect to the same cluster, and import "
        f"them with: {command}"
    )
    return count


def new_bad_rows(steps: Sequence[Step]) -> Iterator[BadRow]:
    """Yield the bad rows that no earlier command has set aside. Each reason names its file."""
    for step in steps:
        for row in islice(step.file.each_bad_row(), step.old_bad_rows, None):
            yield row._replace(reason=step.file.label + row.reason)


def _common_excerpt(steps: Sequence[Step]) -> Excerpt:
    first = steps[0].file
    for step in steps:
        if step.file.excerpt.header != first.excerpt.header:
            raise InvalidArgument(
                f"{first.input.name} and {step.file.input.name} have bad rows and different "
                "columns: import each with a command and a file of --store-rejects of its own"
            )
    return first.excerpt


def _command_for(request: Request, path: str, format: str, excerpt: Excerpt) -> str:
    """Return the command that reads the rejects as this one has read the input."""
    # The bad rows of a Parquet file are stored as lines of JSON.
    format = "jsonl" if format == "parquet" else format
    # `--input lines` would keep what an editor on Windows adds to the corrected file.
    reading = request.reading
    is_text = format == "lines" and (reading.format is None or reading.encoding is not None)
    options = [] if is_text else ["--input", format]
    if request.partition is not None:
        options += ["--partition", str(request.partition)]
    # Of two values of an option, the later one counts.
    options += [*given_arguments(format), *excerpt.options]
    return command_line("quorumlog produce {} {}", request.topic, path, options=options)


class _RejectsFile:
    """The file at ``path``. It is only appended to, because the user may have corrected rows in it.

    Attributes:
        exists: the file existed and was not empty when this object was created.
    """

    def __init__(self, path: str, header: str) -> None:
        """``header`` is the text before the first row, such as the names of CSV columns, or empty.
        Raises InvalidArgument if the file exists and begins with another header."""
        self._path = path
        self._header = header.encode()
        self.exists = os.path.exists(path) and os.path.getsize(path) > 0
        if self.exists:
            with open(path, "rb") as file:
                start = file.read(len(self._header))
            if start.rstrip(b"\r\n") != self._header.rstrip(b"\r\n"):
                raise InvalidArgument(
                    f"{path} exists and has other columns: pass another name to --store-rejects"
                )

    def add(self, rows: Callable[[], Iterator[BadRow]]) -> None:
        """Append ``rows()``, durably. Each call of ``rows`` must yield the same rows again, so that
        they need not be in memory together.

        A command that was killed after this step, and before it stored any progress, has left the
        same rows at the end of the file. They are not written twice.
        """
        size_bytes = sum(len(row.encoded()) for row in rows())
        if self.exists and self._ends_with(map(BadRow.encoded, rows()), size_bytes):
            return
        lacks_newline = self.exists and not self._ends_with([b"\n"], 1)
        with open(self._path, "ab") as file:
            if not self.exists:
                file.write(self._header)
            if lacks_newline:
                file.write(b"\n")
            file.writelines(map(BadRow.encoded, rows()))
            file.flush()
            if os.path.isfile(self._path):  # not /dev/null
                os.fsync(file.fileno())

    def _ends_with(self, pieces: Iterable[bytes], size_bytes: int) -> bool:
        if os.path.getsize(self._path) < size_bytes:
            return False
        with open(self._path, "rb") as file:
            file.seek(-size_bytes, os.SEEK_END)
            return all(file.read(len(piece)) == piece for piece in pieces)
