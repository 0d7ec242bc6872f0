"""Plans a backward read of all streams. It does no I/O.

Logs and nodes read forwards. So ``read_all(reverse=True)`` reads a *window* of positions forwards,
returns its events in reverse, and continues with the window before it::

    first                                  start         end
      |............ not read yet ............|== window ==|..... returned .....

The first window is small, so the newest events cost little. Later ones grow until they hold about
``_WINDOW_BYTES``, which also crosses the holes of compaction in a few steps. The size of a window
is only known after reading it, so one that is far too large is dropped, and a smaller one is read.
"""

from collections.abc import Sequence
from typing import Final

from quorumlog._base.scalars import whole
from quorumlog.errors import InvalidArgument, Unavailable
from quorumlog.eventstore.lost_history import last_positions
from quorumlog.log.key_index.reading import EncodedRecords
from quorumlog.types import VersionedRecord

_FIRST_POSITIONS: Final = 16
_MAX_GROWTH: Final = 4
_WINDOW_BYTES: Final = 4 * 1024 * 1024
"""The size of the largest append. Each window reads whole batches, so smaller windows would read
such a batch many times."""
_MAX_WINDOW_BYTES: Final = 4 * _WINDOW_BYTES


def end_after(start: object, first: int, end: int) -> int:
    """Return the position after the newest one that a backward read from ``start`` returns, in a
    log with the positions ``[first, end)``. ``start`` is not a time."""
    if start is None or start == "latest":
        return end
    if start == "earliest":
        return min(first + 1, end)
    if isinstance(start, str | bool) or whole("start", start) < 0:
        raise InvalidArgument(
            f"a start must be 'earliest', 'latest', a position or a datetime, not {start!r}"
        )
    return min(whole("start", start) + 1, end)


class Window:
    """The positions ``[start, end)`` that a backward read takes next, and their records so far.

    Attributes:
        first: the oldest position of the log. The caller raises it when retention has moved it.
    """

    def __init__(self, first: int, end: int, losses: Sequence[range] = ()) -> None:
        self.first = first
        self._unread_end = end
        self._losses = losses
        self._positions = _FIRST_POSITIONS
        self.clear()

    @property
    def start(self) -> int:
        return self._range().start

    @property
    def end(self) -> int:
        return self._range().stop

    def _range(self) -> range:
        return last_positions(self.first, self._unread_end, self._positions, self._losses)

    @property
    def is_full(self) -> bool:
        return self._size_bytes > _MAX_WINDOW_BYTES

    def clear(self) -> None:
        self._pages: list[Sequence[VersionedRecord]] = []
        self._size_bytes = 0

    def add(self, records: Sequence[VersionedRecord]) -> None:
        """Keep the next page of a forward read from ``start``. It may go beyond ``end``."""
        self._pages.append(records)
        end = self.end
        if isinstance(records, EncodedRecords):
            sizes = (len(raw) for raw, offset, _, _ in records.encoded if offset < end)
        else:
            sizes = (len(record.value or b"") for record in records if record.offset < end)
        self._size_bytes += sum(sizes)

    def advance(self, reached: int) -> list[Sequence[VersionedRecord]]:
        """Move to the next window, after a forward read up to the position ``reached``.

        Returns the pages of this window, the newest first. If the read has stopped early because
        the window is full, returns none, and the next window is the end of this one.

        Raises:
            Unavailable: the read has stopped early for another reason. Going on would skip events.
        """
        positions = min(reached, self.end) - self.start
        pages = []
        if reached >= self.end:
            pages = self._pages[::-1]
            self._unread_end = self.start
        elif not self.is_full:
            raise Unavailable(f"the log ends at position {reached}, but it had {self.end} before")
        growth = min(_MAX_GROWTH, _WINDOW_BYTES / max(self._size_bytes, 1))
        self._positions = max(1, int(positions * growth))
        self.clear()
        return pages
