"""Appends checked files so that a repeated command continues.

This is the last step of an import (``import_run.py``). Each transaction appends some records of one
file, and stores their progress in the history. Both happen or neither does, so a command that is
killed at any moment loses no record, and its repetition appends none twice. The leader of the
history's table delivers the records to the topic after the commit.
"""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from quorumlog.cli.records.file_check import hashed
from quorumlog.cli.records.import_history import History, Progress, details_entry, progress_entry
from quorumlog.cli.records.import_plan import Step
from quorumlog.cli.records.progress import ImportTally
from quorumlog.errors import QuorumlogError, Unavailable
from quorumlog.protocol.doubt import had_no_effect
from quorumlog.protocol.table_limits import (
    ALL_TRANSACTIONS,
    MAX_COMMAND_BYTES,
    MAX_OPERATIONS,
    MAX_RECORDS,
)

TRANSACTION_BYTES = MAX_COMMAND_BYTES // 2
"""Of the records. The other half has room for the name of the topic in each part."""

_Record = tuple[int | None, bytes | None, bytes]
"""The partition, the key and the encoded form of a record, as a transaction takes them."""


class _Batch(NamedTuple):
    """The records of one transaction, and the progress of their file after them."""

    records: list[_Record]
    progress: Progress


class FileImport:
    """The appends of one command. ``history`` makes their transactions, and ``tally`` counts
    their records for the report."""

    def __init__(self, history: History, topic: str, tally: ImportTally) -> None:
        self._history = history
        self._topic = topic
        self._tally = tally

    async def run(self, steps: Sequence[Step]) -> None:
        """Raises ComparisonFailed if another command has imported a part of a file meanwhile."""
        self._tally.imported = sum(step.skipped for step in steps)
        steps = [step for step in steps if step.file.records]
        # --again imports a finished file from its start, and continues an unfinished one. So files
        # are marked as finished only after the last one. Otherwise the repetition of an interrupted
        # command with --again would append its first files once more.
        unfinished: list[dict[str, str]] = []
        for step in steps:
            # The last step always commits, and so waits for the records of killed commands.
            if step.is_stored and step is not steps[-1]:
                continue
            progress = await self._append(step, finishes=len(steps) == 1 or step.is_stored)
            if not progress.is_finished:
                unfinished.append(progress_entry(step.id, progress._replace(is_finished=True)))
        for start in range(0, len(unfinished), MAX_OPERATIONS):
            entries: dict[str, str] = {}
            for entry in unfinished[start : start + MAX_OPERATIONS]:
                entries |= entry
            await self._commit(entries, [], is_last=True)

    async def _append(self, step: Step, finishes: bool) -> Progress:
        """Append the rest of one file, and return its progress. With ``finishes``, the last
        transaction marks the file as finished."""
        file = step.file
        about_file = details_entry(step.id, step.details)
        # With these entries, a later command finds the import by the content or the path of its
        # file.
        for key in (file.content_key, file.path_key):
            if key is not None:
                about_file[key] = step.id
        for batch in _batches(step):
            is_last = finishes and batch.progress.records == file.records
            progress = batch.progress._replace(is_finished=is_last)
            entries = about_file | progress_entry(step.id, progress)
            await self._commit(entries, batch.records, is_last)
        return progress

    async def _commit(
        self, entries: Mapping[str, str], records: Sequence[_Record], is_last: bool
    ) -> None:
        """Append ``records`` and store ``entries``, in one transaction.

        The records reach their partitions after the commit. With ``is_last``, or if some are
        still on their way, this waits for them.
        """
        transaction = self._history.transaction(entries)
        transaction._append_encoded(self._topic, records)
        # If the command is interrupted during the commit, its report must say that the outcome
        # is unknown.
        self._tally.is_in_doubt = True
        try:
            result = await transaction._decide()
        except QuorumlogError as error:
            self._tally.is_in_doubt = not had_no_effect(error)
            raise
        self._tally.is_in_doubt = False
        self._history.note_stored(entries, result.revision)
        self._tally.acknowledged += len(records)
        self._tally.imported += len(records)
        # For all transactions, because a command that was killed may have left one undelivered.
        must_wait = result.has_pending_parts or is_last
        if must_wait and not await transaction._is_delivered(ALL_TRANSACTIONS):
            raise Unavailable(
                f"a partition of topic {self._topic!r} is not available, and gets its records when "
                "it is back"
            )


def _batches(step: Step) -> Iterator[_Batch]:
    """Yield the records after the skipped ones. The last batch is empty if there are none."""
    digest, count = hashlib.sha256(), 0
    records: list[_Record] = []
    size_bytes = 0
    for block in step.file.blocks():
        for partition, key, data in zip(block.partitions, block.keys, block.records, strict=True):
            if count >= step.skipped:
                is_full = size_bytes + len(data) > TRANSACTION_BYTES or len(records) == MAX_RECORDS
                if records and is_full:
                    yield _Batch(records, Progress(count, digest.hexdigest()))
                    records, size_bytes = [], 0
                records.append((partition, key, data))
                size_bytes += len(data)
            # The skipped records count too, because the progress covers the file from its start.
            digest.update(hashed(data, partition))
            count += 1
    yield _Batch(records, Progress(count, digest.hexdigest()))
