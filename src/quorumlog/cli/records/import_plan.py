"""Decides where the import of each checked file begins, or refuses to double its rows.

``import_run.py`` calls the planner after it has checked all files, and before it appends a record.

An import is *partial* if the topic lacks rows of its file: it was interrupted, it has set bad rows
aside, or it has left a half-written last line. So a finished import can be partial too. All other
imports are *whole*.

A file with the path or the content of an imported file continues that import if it begins with
exactly the imported records. Otherwise it is refused.

A file with a new path and new content may be a corrected copy, or the next of a series of
snapshots. The rows cannot show which, so the earlier import decides:

- After a partial import, a file that begins with its records continues it. A file that only shares
  half of them is refused.
- After a whole import, a file that shares half of its rows is refused, even if it begins with them.
  The user says which it is, with ``--skip-records`` or ``--snapshot``.

A snapshot is known by its path, because its rows may return to those of an older one.
``--skip-records`` is offered and accepted for a changed file or a copy only if a digest proves that
the skipped records are the imported ones.
"""

import os
import uuid
from collections.abc import Container, Sequence
from typing import Final, NamedTuple

from quorumlog.cli.output import plural
from quorumlog.cli.records.file_check import CheckedFile, digests_of
from quorumlog.cli.records.import_history import Details, History, Import
from quorumlog.errors import InvalidArgument

OWN_FILE_ADVICE: Final = "import the missing rows from a file of their own with --again"

_NAME_CHARACTERS: Final = 80
"""Of the name of a file in its details, which must fit into a transaction beside any record."""


class Step(NamedTuple):
    """What the command does with one file.

    Attributes:
        id: the id of the import, which is new or continues.
        skipped: the number of records at the start of the file that the topic has already.
        old_bad_rows: the number of bad rows at its start that an earlier command has set aside.
        earlier: the import that continues, if there is one.
        skip_records: the last value of ``--skip-records`` in this import, or 0.
        is_stored: an earlier command has finished this very file, so nothing needs to be written.
    """

    file: CheckedFile
    id: str
    skipped: int = 0
    old_bad_rows: int = 0
    earlier: Import | None = None
    skip_records: int = 0
    is_stored: bool = False

    @property
    def details(self) -> Details:
        """What the history keeps about the file."""
        file = self.file
        whole_lines = file.records - 1 if file.ends_with_newline is False else 0
        return Details(
            name=os.path.basename(file.input.name)[:_NAME_CHARACTERS],
            sample=[each.hex() for each in file.sample],
            bad_rows=file.bad_rows,
            bad_rows_digest=file.bad_rows_digest(file.bad_rows),
            ends_with_newline=file.ends_with_newline,
            skip_records=self.skip_records,
            has_waiting_line=file.has_waiting_line,
            whole_lines_digest=digests_of(file.blocks(), {whole_lines}).get(whole_lines, ""),
        )


class Planner:
    """Compares the files of one command with the history of the topic."""

    def __init__(
        self, files: Sequence[CheckedFile], history: History, topic: str, is_snapshot: bool
    ) -> None:
        """``is_snapshot``: a new file may repeat the rows of a whole import."""
        self._files = files
        self._history = history
        self._topic = topic
        self._is_snapshot = is_snapshot
        self._taken: set[str] = set()
        """The ids of the imports that belong to a file of this command. Two parts of a directory
        may have equal rows, and one of them must not pass for the other."""
        for file in files:
            if (earlier := history.find(file.path_key)) is not None:
                self._taken.add(earlier.id)

    def plan(self, skip_records: int) -> list[Step]:
        """Return a step for each file. Raises InvalidArgument if rows might be appended twice.

        ``skip_records`` is the value of ``--skip-records``, or 0.
        """
        steps = []
        for file in self._files:
            step = self._continuation(file, self._own_imports(file) + self._originals_of(file))
            if skip_records:
                step = self._skipping(file, step, skip_records)
            steps.append(step)
        # A second pass, so that no file is refused for an import that a later file continues.
        for file, step in zip(self._files, steps, strict=True):
            if step is None:
                self._check_is_new(file)
        return [step or _new_step(file) for file, step in zip(self._files, steps, strict=True)]

    def plan_again(self, finished: Container[str]) -> list[Step]:
        """Return the steps for ``--again``, which continues only an interrupted command.

        ``finished`` has the ids of the imports that were finished when this command began.
        """
        steps = []
        for file in self._files:
            unfinished = [each for each in self._own_imports(file) if each.id not in finished]
            steps.append(self._continuation(file, unfinished) or _new_step(file))
        return steps

    def _own_imports(self, file: CheckedFile) -> list[Import]:
        """Return the last imports with the path and with the content of ``file``."""
        by_path = self._history.find(file.path_key)
        by_content = self._history.find(file.content_key)
        own = [] if by_path is None else [by_path]
        if by_content and by_content.id not in self._taken and self._may_copy(file, by_content):
            own.append(by_content)
        return own

    def _may_copy(self, file: CheckedFile, earlier: Import) -> bool:
        """Whether ``file`` may continue the import of another path, as a copy of its file."""
        if not self._is_snapshot:
            return True
        is_pipe = file.path_key is None
        return earlier == self._history.latest() and (is_pipe or not earlier.progress.is_finished)

    def _other_imports(self) -> list[Import]:
        return [each for each in self._history.imports.values() if each.id not in self._taken]

    def _originals_of(self, file: CheckedFile) -> list[Import]:
        """Return the imports of other files that ``file`` may continue as their copy."""
        # The key of a content points to only one of several equal parts. When their directory has
        # moved, the other parts must find their imports by their records.
        is_part = file.input.directory is not None
        return [
            each
            for each in self._other_imports()
            if (each.is_partial or (is_part and each.progress.records == file.records))
            and self._may_copy(file, each)
        ]

    def _continuation(self, file: CheckedFile, candidates: list[Import]) -> Step | None:
        """Return the step that continues a candidate with whose records ``file`` begins.

        The file's own imports come first, and then the one with the most records.
        """
        steps = self._matching_steps(file, candidates)
        steps = self._eligible_steps(file, steps)
        if not steps:
            return None
        longest = max(steps, key=lambda step: step.skipped)
        self._taken.add(longest.id)
        return longest

    def _matching_steps(self, file: CheckedFile, candidates: list[Import]) -> list[Step]:
        """Return a step for each candidate with whose records ``file`` begins."""
        counts = {earlier.progress.records for earlier in candidates}
        # For each count, the digest of that number of records at the start of the file.
        digests = digests_of(file.blocks(), {count for count in counts if count <= file.records})
        steps = []
        for earlier in candidates:
            progress = earlier.progress
            if digests.get(progress.records) == progress.digest:
                steps.append(self._continuing(file, earlier, progress.records))
            elif earlier.id in file.reinterpreted:
                # The rows of this file are the same, but are read in another way now. For
                # example, a new row with 9.5 has turned an imported 10 into 10.0.
                steps.append(self._continuing(file, earlier, file.reinterpreted[earlier.id]))
        return steps

    def _eligible_steps(self, file: CheckedFile, steps: list[Step]) -> list[Step]:
        """Return those of the matching ``steps`` that may be chosen for ``file``."""
        own_imports = self._own_imports(file)
        if not own_imports:
            return steps
        own_steps = [step for step in steps if step.earlier in own_imports]
        if own_steps:
            return own_steps
        # The file has changed since its last import. An older and shorter one may still match,
        # but to continue that would double the rows in between.
        last_import = own_imports[0]
        return [
            step
            for step in steps
            if step.skipped == file.records or step.skipped > last_import.progress.records
        ]

    def _continuing(self, file: CheckedFile, earlier: Import, skipped: int) -> Step:
        """Return the step that continues ``earlier`` after ``skipped`` records of ``file``."""
        details = earlier.details
        has_same_bad_rows = file.bad_rows_digest(details.bad_rows) == details.bad_rows_digest
        old_bad_rows = details.bad_rows if has_same_bad_rows else 0
        step = Step(file, earlier.id, skipped, old_bad_rows, earlier, details.skip_records)
        is_stored = (
            earlier.progress.is_finished
            and earlier.progress.records == skipped == file.records
            and earlier == self._history.find(file.path_key)
            and details == step.details
        )
        return step._replace(is_stored=is_stored)

    def _skipping(self, file: CheckedFile, step: Step | None, count: int) -> Step | None:
        """Return the step for ``--skip-records``, or None if the option does not apply.

        The number is taken on trust only for a file that no earlier import resembles.
        """
        if count > file.records:
            raise InvalidArgument(
                f"--skip-records must be at most {file.records}, the number of records in the "
                f"file, not {count}"
            )
        if step is not None and count <= step.skipped:
            return step._replace(skip_records=count)
        for earlier in self._own_imports(file):
            if earlier.details.skip_records == count and earlier.progress.records > count:
                # The option is left over from an earlier command, which has appended more since.
                return None
        related = [step.earlier] if step and step.earlier else self._related_imports(file)
        if related and not any(count == self._proven_count(file, each) for each in related):
            raise InvalidArgument(
                f"--skip-records {count} could lose rows, because the first {count} of the file "
                f"are not known to be those of the import of {self._records_of(related[0])}: "
                f"{self._advice(file, related[0])}"
            )
        if step is not None:
            return step._replace(skipped=count, skip_records=count)
        # A grown copy continues the import of its original. Otherwise that file could grow too, and
        # append the same rows.
        originals = [each for each in self._other_imports() if each.progress.records == count]
        step = self._continuation(file, originals) or _new_step(file)
        return step._replace(skipped=count, skip_records=count)

    def _related_imports(self, file: CheckedFile) -> list[Import]:
        """Return the imports of which ``file`` is, or may be, a changed copy."""
        others = self._other_imports()
        unsampled = [each for each in others if not each.sample]
        stopped = self._history.stopped_in_release_0_3()
        return self._own_imports(file) or [
            *(each for each in others if file.resembles(each.sample) or each == stopped),
            *(step.earlier for step in self._matching_steps(file, unsampled) if step.earlier),
        ]

    def _proven_count(self, file: CheckedFile, earlier: Import) -> int:
        """Return the number of first records of ``file`` that ``earlier`` has provably appended.
        It is 0 if there is no proof."""
        if steps := self._matching_steps(file, [earlier]):
            return steps[0].skipped
        count, details = earlier.progress.records, earlier.details
        if earlier == self._history.find(file.content_key):  # only the options differ
            has_same_rows = file.bad_rows == details.bad_rows and (
                not file.bad_rows or file.bad_rows_digest(file.bad_rows) == details.bad_rows_digest
            )
            return count if has_same_rows and count <= file.records else 0
        digest = digests_of(file.blocks(), {count - 1}).get(count - 1)
        return count - 1 if digest == details.whole_lines_digest else 0

    def _check_is_new(self, file: CheckedFile) -> None:
        """Raise InvalidArgument if ``file`` is a changed file, or probably a corrected copy."""
        own = self._own_imports(file)
        if own:
            raise InvalidArgument(
                f"{file.label}the file or the options have changed since the import of "
                f"{self._records_of(own[0])}: {self._advice(file, own[0])}"
            )
        similar = [each for each in self._other_imports() if file.resembles(each.sample)]
        for earlier in similar:
            if earlier.is_partial:
                raise InvalidArgument(
                    f"{file.label}the file shares many rows with {earlier.details.name!r}, from "
                    f"which an import has appended {self._records_of(earlier)}: "
                    f"{self._advice(file, earlier)}"
                )
        # Release 0.3 stopped at a bad row, and kept no sample by which to recognize a copy.
        stopped = self._history.stopped_in_release_0_3()
        if stopped and stopped.id not in self._taken and stopped.progress.records < file.records:
            raise InvalidArgument(
                f"{file.label}the last import has stopped after {self._records_of(stopped)}, and "
                f"this file may be a corrected copy: {self._advice(file, stopped)}"
            )
        self._check_differs_from_others(file)
        if not self._is_snapshot:
            self._check_is_no_copy(file, similar)

    def _check_is_no_copy(self, file: CheckedFile, similar: list[Import]) -> None:
        """Raise InvalidArgument if ``file`` would repeat many rows of a whole import."""
        # Release 0.3 kept no sample, so only a file that begins with its records is recognized.
        unsampled = [each for each in self._other_imports() if not each.sample]
        grown = self._matching_steps(file, similar + unsampled)
        if grown:
            step = max(grown, key=lambda each: each.skipped)
            earlier = self._history.imports[step.id]
            relation = "begins with all rows of"
            remedy = f"pass --skip-records {step.skipped} to append only the rest"
        elif similar:
            earlier = max(similar, key=lambda each: each.progress.records)
            relation = "shares many rows with"
            remedy = "import a file that has only the new and the corrected rows"
            if count := self._proven_count(file, earlier):
                remedy += f"; or {_skipping_advice(count, earlier)}"
        else:
            return
        original = repr(earlier.details.name) if earlier.details.name else "another file"
        alone = "import this file alone, and " if grown and len(self._files) > 1 else ""
        raise InvalidArgument(
            f"{file.label}the file {relation} {original}, from which an import has appended "
            f"{self._records_of(earlier)}: {alone}{remedy}; or pass --snapshot to append all its "
            "rows, including those that the topic has"
        )

    def _check_differs_from_others(self, file: CheckedFile) -> None:
        """The parts of one directory may share rows, because they are one table."""
        directory = file.input.directory
        for other in self._files:
            is_part_of_same_table = directory is not None and directory == other.input.directory
            if other is file or is_part_of_same_table:
                continue
            if file.resembles(other.sample):
                raise InvalidArgument(
                    f"{file.label}the file shares many rows with {other.input.name}: omit one of "
                    "them, or import each with a command of its own"
                )

    def _records_of(self, earlier: Import) -> str:
        return f"{plural(earlier.progress.records, 'record')} into topic {self._topic!r}"

    def _advice(self, file: CheckedFile, earlier: Import) -> str:
        """Return the ways to go on with a file that differs from the ``earlier`` one."""
        alone = "import this file alone, and " if len(self._files) > 1 else ""
        if file.bad_rows < earlier.details.bad_rows:
            # The corrected rows are among the imported ones, so no number separates the two kinds.
            way = (
                "to add corrected rows, leave them in this file as they were, and import them "
                "from the file of --store-rejects"
            )
        elif not (count := self._proven_count(file, earlier)):
            way = OWN_FILE_ADVICE
        elif count == file.records:
            return (
                f"the topic already has as many records as the file, so {alone}pass --skip-records "
                f"{file.records} to count it as imported; or pass --again only to append all rows "
                "a second time"
            )
        else:
            way = _skipping_advice(count, earlier)
        return f"{alone}{way}; or pass --again to append the whole file"


def _skipping_advice(count: int, earlier: Import) -> str:
    if count < earlier.progress.records:
        return (
            f"if the last imported line was half-written, pass --skip-records {count} to append it "
            "again with the rest"
        )
    return f"pass --skip-records {count} to append only the rest"


def _new_step(file: CheckedFile) -> Step:
    return Step(file, uuid.uuid4().hex)
