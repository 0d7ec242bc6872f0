"""Counts the acknowledged records of ``quorumlog produce``, and shows the progress."""

import asyncio
import sys
from collections.abc import Sequence
from types import TracebackType
from typing import TYPE_CHECKING

from quorumlog.cli.output import plural
from quorumlog.client.reports.documents import last_offsets_document
from quorumlog.errors import QuorumlogError

if TYPE_CHECKING:
    from quorumlog.cli.files.source import Source
    from quorumlog.client.models import RunMetadata

PROGRESS_INTERVAL_S = 0.2


class Tally:
    """Counts lines as their acknowledgements arrive.

    Lines are queued in order, in chunks (lines of one partition in one batch). So the first line
    that is not acknowledged is the first line of a chunk.
    """

    def __init__(self, noun: str = "line") -> None:
        self._noun = noun
        self.acknowledged = 0
        self.last_offsets: dict[int, int | None] = {}
        self.error: QuorumlogError | None = None
        self._block_at = 0
        self._block_lines = 0
        self._block_queued: list[Sequence[int]] = []
        self._lines_queued = 0
        self._waiting: dict[asyncio.Future[RunMetadata], int] = {}
        self._failed: list[int] = []

    def begin(self, count: int) -> None:
        """Note that ``count`` further lines are about to be queued. All earlier ones are queued."""
        self._block_at += self._block_lines
        self._block_lines = count
        self._block_queued = []

    def queued(self, indexes: Sequence[int], future: "asyncio.Future[RunMetadata]") -> None:
        """Count a queued chunk; ``indexes`` are those of its lines since the last ``begin``."""
        self._block_queued.append(indexes)
        self._lines_queued += len(indexes)
        self._waiting[future] = self._block_at + indexes[0]
        future.add_done_callback(self._settled)

    async def settle(self) -> None:
        """Wait until every queued line is acknowledged or has failed."""
        if self._waiting:
            await asyncio.wait(list(self._waiting))
            # The callbacks that count them run in the next turn of the event loop.
            await asyncio.sleep(0)

    @property
    def first_unacknowledged(self) -> int:
        """The number of lines before the first one that is not acknowledged."""
        queued = {index for indexes in self._block_queued for index in indexes}
        unqueued = (number for number in range(self._block_lines) if number not in queued)
        first_unqueued = self._block_at + next(unqueued, self._block_lines)
        return min([first_unqueued, *self._waiting.values(), *self._failed])

    def summary(self) -> dict[str, object]:
        """Return the result for ``--json``. ``contiguous`` is the number of lines before the first
        one that is not acknowledged."""
        return {
            "records": self.acknowledged,
            "contiguous": self.first_unacknowledged,
            "last_offsets": last_offsets_document(self.last_offsets),
        }

    def details(self) -> list[str]:
        """Return the lines that follow the number of records after a success."""
        return [
            f"partition {number}: last offset {'unknown' if offset is None else offset}"
            for number, offset in sorted(self.last_offsets.items())
        ]

    def sentence(self) -> str:
        """Describe which lines are acknowledged."""
        contiguous = self.first_unacknowledged
        later = self.acknowledged - contiguous
        if contiguous == 0 and later == 0:
            text = f"no {self._noun} is acknowledged"
        else:
            verb = "is" if contiguous == 1 else "are"
            text = f"the first {plural(contiguous, self._noun)} {verb} acknowledged"
            if later:
                text = f"{text}, and {later:,} later ones too"
        in_doubt = self._lines_queued - self.acknowledged
        if in_doubt:
            text = f"{text}; {in_doubt:,} more were queued, some may be stored"
        return text

    def _settled(self, future: "asyncio.Future[RunMetadata]") -> None:
        first_line = self._waiting.pop(future)
        error = future.exception()
        if error is None:
            chunk = future.result()
            self.acknowledged += chunk.record_count
            self.last_offsets[chunk.partition] = chunk.last_offset
            return
        self._failed.append(first_line)
        if self.error is None and isinstance(error, QuorumlogError):
            self.error = error


class ImportTally:
    """Counts the records of an import that stores its progress. It reports as a Tally does.

    Attributes:
        acknowledged: the records that this command has appended.
        imported: those, and the ones that other commands have appended.
        is_in_doubt: a transaction is under way, or has ended without an answer.
    """

    def __init__(self, files: int = 1) -> None:
        self._files = files
        self.acknowledged = 0
        self.imported = 0
        self.is_in_doubt = False

    def summary(self) -> dict[str, object]:
        """Return the result for ``--json``."""
        return {
            "records": self.acknowledged,
            "contiguous": self.imported,
            "skipped": self.imported - self.acknowledged,
        }

    def details(self) -> list[str]:
        """Return the lines that follow the number of records after a success."""
        if self.imported == self.acknowledged:
            return []
        skipped = plural(self.imported - self.acknowledged, "record")
        if self.acknowledged:
            return [f"continued an earlier import, which had appended {skipped}"]
        if self._files > 1:
            return [
                f"the files are already imported ({skipped}): pass --again to append them again"
            ]
        return [f"the file is already imported ({skipped}): pass --again to append it once more"]

    def sentence(self) -> str:
        """Describe what the topic has after a failure."""
        advice = "running the command again resumes the import"
        if not self.imported:
            return advice if self.is_in_doubt else "nothing was appended"
        count = ("at least " if self.is_in_doubt else "") + plural(self.imported, "record")
        files = "files" if self._files > 1 else "file"
        return f"the topic has {count} of the {files}, and {advice}"


class Progress:
    """Shows the progress of ``tally`` on stderr, if that is a terminal. Use it in an event loop.

    With a ``source``, it also shows how much of that is read. ``label`` precedes the text.
    """

    def __init__(
        self, tally: Tally | ImportTally, source: "Source | None" = None, label: str = ""
    ) -> None:
        self._source = source
        self._label = label
        self._tally = tally
        self._timer: asyncio.TimerHandle | None = None
        self._start_s = 0.0

    def __enter__(self) -> "Progress":
        if sys.stderr.isatty():
            self._start_s = asyncio.get_running_loop().time()
            self._show()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._timer is not None:
            self._timer.cancel()
            print("\r\033[K", end="", file=sys.stderr, flush=True)

    def _show(self) -> None:
        loop = asyncio.get_running_loop()
        elapsed_s = max(loop.time() - self._start_s, 0.001)
        count = self._tally.acknowledged
        text = f"{plural(count, 'record')} acknowledged, {count / elapsed_s:,.0f} records/s"
        fraction = None if self._source is None else self._source.fraction
        if fraction is not None:
            text = f"{fraction:.0%} read, {text}" if count else f"{fraction:.0%} checked"
        print(f"\r\033[K{self._label}{text}", end="", file=sys.stderr, flush=True)
        self._timer = loop.call_later(PROGRESS_INTERVAL_S, self._show)
