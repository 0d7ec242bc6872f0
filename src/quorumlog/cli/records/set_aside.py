"""``--store-rejects``: writes the bad rows of an import to a file, and says how to import them.

An *import* is ``quorumlog produce`` with files. A *bad row* cannot become a record, although the
rows after it can be read. ``import_run.py`` calls :func:`set_aside` after it has checked all files.

A ``Step`` is what the command does with one file. Its ``old_bad_rows`` is the number of bad rows at
the start of that file which an earlier command has set aside. An ``Excerpt`` has the header and the
options with which some rows of a file give the same records in a file of their own.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from quorumlog._base.quoting import command_line
from quorumlog.cli.files.importing.rejects import RejectsFile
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
    rejects = RejectsFile(request.store_rejects, excerpt.header)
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
