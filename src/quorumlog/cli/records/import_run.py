"""The course of an import. ``cli/files/README.md`` has its terms.

1. Each file is read and checked, and its records are kept in a temporary file (``file_check.py``).
2. The records are compared with the earlier imports into the topic (``import_plan.py``).
3. Bad rows are set aside (``set_aside.py``). Without ``--store-rejects``, they end the import.
4. The records are appended (``file_import.py``, or ``sending.py`` with ``--no-resume``).

Only step 4 changes the cluster, so an import that is refused leaves nothing there.
``--dry-run`` ends after step 2.
"""

import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import IO, TYPE_CHECKING

from quorumlog.cli.files.formats import format_of, is_parquet, read
from quorumlog.cli.files.importing.growth import may_be_cut_off
from quorumlog.cli.files.importing.parts import InputFile, opened
from quorumlog.cli.files.rows import ReadOptions
from quorumlog.cli.files.source import Source
from quorumlog.cli.output import plural
from quorumlog.cli.records.dry_run import print_dry_run
from quorumlog.cli.records.file_check import Check, CheckedFile, Target, refusal
from quorumlog.cli.records.file_import import FileImport
from quorumlog.cli.records.import_history import History, content_key, path_key
from quorumlog.cli.records.import_plan import Planner, Step
from quorumlog.cli.records.produce_request import Request
from quorumlog.cli.records.progress import ImportTally, Progress, Tally
from quorumlog.cli.records.reinterpretation import reinterpret
from quorumlog.cli.records.restored_rows import check_not_restored
from quorumlog.cli.records.sending import send
from quorumlog.cli.records.set_aside import set_aside
from quorumlog.errors import ComparisonFailed, InvalidArgument, UnknownTopic

if TYPE_CHECKING:
    from quorumlog.client.client import AsyncClient


class ImportRun:
    """One command that imports ``files``, which all have the same ``format``.

    Attributes:
        rejected: the number of rows that it has set aside.
        waiting: the names of the files whose half-written last line it has left out.
    """

    def __init__(
        self,
        request: Request,
        format: str,
        files: Sequence[InputFile],
        first: Source,
        tally: Tally | ImportTally,
    ) -> None:
        """``first`` is the first file, which is open. ``tally`` counts the records for the output.
        Its class also selects the mode: progress is stored only with an ImportTally."""
        self._request = request
        self._format = format
        self._files = files
        self._first = first
        self._tally = tally
        self._resumes = isinstance(tally, ImportTally)
        self._notify = request.notifier()
        self._notes: set[str] = set()
        """The notes of readers that are printed, without the name of their file."""
        self._history: History | None = None
        """None without progress, and in a dry run for a topic that does not exist."""
        self._finished_at_start: set[str] = set()
        """The ids of the imports that ``--again`` repeats rather than continues."""
        self.rejected = 0
        self.waiting: list[str] = []

    async def run(self, client: "AsyncClient") -> None:
        """Carry out the four steps."""
        request = self._request
        partitions = await self._look_at_topic(client)
        target = Target(request.topic, partitions, request.partition, self._resumes)
        keeps_bad_rows = request.dry_run or request.store_rejects is not None
        imports = [] if self._history is None else self._history.imports.values()
        samples = [earlier.sample for earlier in imports]
        check = Check(client._table_calls.routes, target, keeps_bad_rows, samples)
        with tempfile.TemporaryFile(buffering=0) as temporary_file:
            files = [await self._checked(file, check, temporary_file) for file in self._files]
            self.waiting = [file.input.name for file in files if file.has_waiting_line]
            steps = self._plan(files)
            appends_all = request.again or (request.snapshot and not request.skip_records)
            if self._history is not None and not appends_all:
                ends = self._history.restored_ends()
                await check_not_restored(client, request.topic, ends, steps)
            if request.dry_run:
                print_dry_run(request, self._format, steps)
            self._check_bad_rows(files)
            for step in steps:
                if step.file.may_be_cut_off and step.skipped < step.file.records:
                    raise may_be_cut_off(step.file.label)
            if request.dry_run:
                return
            self.rejected = set_aside(request, self._format, steps, self._notify)
            with Progress(self._tally):
                await self._append(client, steps)

    async def _look_at_topic(self, client: "AsyncClient") -> int:
        """Load the earlier imports into the topic, and return its number of partitions."""
        request, topic = self._request, self._request.topic
        try:
            layout = await client._leader_calls.identify(topic, request.context.timeout_s)
        except UnknownTopic:
            if not request.dry_run:
                raise
            self._notify(f"topic {topic!r} does not exist: create it before the import")
            return sys.maxsize  # any partition may exist later
        if (await client.describe_topic(topic)).config.table:
            raise InvalidArgument(f"topic {topic!r} is a table: put keys into it")
        if self._resumes:
            self._history = History(client, topic, layout)
            await self._history.load()
            imports = self._history.imports.values()
            self._finished_at_start = {
                earlier.id for earlier in imports if earlier.progress.is_finished
            }
        return layout.partitions

    async def _checked(self, input: InputFile, check: Check, spool: IO[bytes]) -> CheckedFile:
        """Open and check one file, and keep its records in the temporary file ``spool``. With
        several files, errors begin with the name of theirs."""
        is_alone = len(self._files) == 1 and input.directory is None
        file = CheckedFile(input, "" if is_alone else f"{input.name}: ", spool)
        try:
            # One at a time, because a directory may have more files than a process can open.
            with ExitStack() as cleanup:
                source = self._first if input is self._files[0] else opened(input, cleanup)
                source.store()
                self._check_format(input, source)
                with Progress(self._tally, source, file.label):
                    await self._read(file, source, check)
        except InvalidArgument as error:
            error.args = (f"{file.label}{error}",)
            raise
        return file

    def _check_format(self, input: InputFile, source: Source) -> None:
        if input.directory is not None and not is_parquet(source):
            raise InvalidArgument(
                "the file is not Parquet: move it out of the directory, or pass the files by name"
            )
        format = format_of(source, self._request.reading, None)
        if format != self._format and source.head:
            raise InvalidArgument(
                f"the file is read as {format} and the first one as {self._format}: import each "
                "format with a command of its own"
            )

    async def _read(self, file: CheckedFile, source: Source, check: Check) -> None:
        """Step 1 for one open file."""
        path_columns = file.input.path_columns if self._format == "parquet" else {}
        options = self._request.reading_of(path_columns)
        if source.path is not None:
            file.path_key = path_key(source.path)
        last_line = self._request.last_line_of(
            source,
            self._format,
            lambda note: self._notify(file.label + note),
            resumes=self._resumes,
        )
        digest = source.digest()
        file.content_key = content_key(digest, path_columns)
        blocks = read(source, self._format, options, partial(self._note, file))
        await check.fill(file, blocks if last_line is None else last_line.without_half_row(blocks))
        if last_line is not None:
            file.ends_with_newline = last_line.is_whole
            file.has_waiting_line = last_line.is_waiting
            file.may_be_cut_off = last_line.is_in_doubt
        if self._format in ("csv", "lines"):
            self._look_for_earlier_readings(file, source, options)
        source.check_digest(digest)

    def _look_for_earlier_readings(
        self, file: CheckedFile, source: Source, options: ReadOptions
    ) -> None:
        """Fill ``file.reinterpreted`` while the file is still open.

        The rows that an earlier command has imported can give other records now, for example if a
        new row has changed the type of a column. The import has to continue after them all the
        same.
        """
        if self._history is None:
            return
        candidates = [self._history.find(file.path_key), self._history.find(file.content_key)]
        if not any(candidates):
            candidates = [self._history.stopped_in_release_0_3()]
        for earlier in {each.id: each for each in candidates if each is not None}.values():
            if self._request.again and earlier.progress.is_finished:
                continue
            reading = reinterpret(
                file, source, self._format, options, self._request.partition, earlier.progress
            )
            if reading is not None:
                file.reinterpreted[earlier.id] = reading.covered
                self._note(file, reading.change)

    def _note(self, file: CheckedFile, note: str) -> None:
        """Print the note of a reader, but not again for each part of a directory."""
        if note not in self._notes:
            self._notes.add(note)
            self._notify(file.label + note)

    def _plan(self, files: Sequence[CheckedFile]) -> list[Step]:
        """Step 2: decide for each file how many of its records the topic has already."""
        if self._history is None:  # nothing is known about earlier imports, so nothing is skipped
            return [Step(file, id="") for file in files]
        planner = Planner(files, self._history, self._request.topic, self._request.snapshot)
        if self._request.again:
            return planner.plan_again(self._finished_at_start)
        return planner.plan(self._request.skip_records)

    def _check_bad_rows(self, files: Sequence[CheckedFile]) -> None:
        """Raise InvalidArgument for bad rows that may not be set aside."""
        with_bad_rows = [file for file in files if file.bad_rows]
        if not with_bad_rows:
            return
        reason = with_bad_rows[0].label + next(with_bad_rows[0].each_bad_row()).reason
        count = plural(sum(file.bad_rows for file in files), "bad row")
        if not any(file.records for file in files):
            # The cause is then a missing option rather than the rows.
            raise InvalidArgument(f"found {count} and no good one: {reason}")
        if self._request.store_rejects is None:
            raise refusal(InvalidArgument(f"found {count}: {reason}"))

    async def _append(self, client: "AsyncClient", steps: Sequence[Step]) -> None:
        """Step 4. If another command imports the same file at the same time, load the history
        again and make a new plan, so that no record is appended twice."""
        if isinstance(self._tally, Tally):
            blocks = (block.decoded() for step in steps for block in step.file.blocks())
            await send(client, self._request, blocks, False, self._tally)
            return
        assert self._history is not None
        while True:
            try:
                await FileImport(self._history, self._request.topic, self._tally).run(steps)
                return
            except ComparisonFailed:
                self._notify("another command has imported a part of this file meanwhile")
            await self._history.load()
            steps = self._plan([step.file for step in steps])
