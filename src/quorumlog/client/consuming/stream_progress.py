"""Keeps a consumer from committing what its Arrow stream has taken and not yet returned."""

from collections.abc import Iterable

from quorumlog.errors import InvalidArgument

Place = tuple[str, int]
"""A topic and a partition."""


class StreamProgress:
    """Where the Arrow streams of one consumer begin, and which of them is unfinished.

    Libraries such as DuckDB open several streams for one query. So each begins where the first one
    began, until a commit or a seek.

    Attributes:
        unfinished: stands for the stream that has begun, until the program has got all its records.
        would_repeat: that stream has lost a partition, and got it back at an earlier offset.
    """

    def __init__(self) -> None:
        self.unfinished: object = None
        self._starts: dict[Place, int] = {}
        self.would_repeat = False
        self._dropped_at: dict[Place, int] = {}

    def begin(self) -> object:
        self.unfinished = object()
        self.would_repeat = False
        self._dropped_at.clear()
        return self.unfinished

    def finish(self, stream: object) -> None:
        if self.unfinished is stream:
            self.unfinished = None

    def start_in(self, place: Place, position: int) -> int:
        """Return where streams begin in a partition. For the first one, that is ``position``."""
        return self._starts.setdefault(place, position)

    def forget(self, places: Iterable[Place]) -> None:
        """These partitions were committed, or are no longer read."""
        for place in places if self._starts else ():
            self._starts.pop(place, None)

    def note_assigned(self, place: Place, position: int) -> None:
        if self.unfinished is not None:
            self.start_in(place, position)
            self.would_repeat |= position < self._dropped_at.get(place, position)

    def note_dropped(self, place: Place, position: int) -> None:
        self.forget([place])
        if self.unfinished is not None:
            self._dropped_at[place] = position

    def note_seek(self, place: Place) -> None:
        """After a seek in every partition, no position depends on an unfinished stream."""
        self.forget([place])
        if not self._starts:
            self.unfinished = None

    def check_may_commit(self) -> None:
        if self.unfinished is not None:
            raise InvalidArgument(
                "the position is ahead of the records that the Arrow stream has returned: read a "
                "stream to its end before `commit`, or create a new consumer if it has failed"
            )
