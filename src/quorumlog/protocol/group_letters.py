"""The keys with which a consumer group knows its dead letters (:mod:`.group_keys` has the others).

The *origin* of a dead letter is where its record was first. ``dead`` is a partition of a
dead-letter topic. docs/design/tables-and-groups.md explains the design.
"""

from collections.abc import Iterator
from operator import itemgetter
from typing import Final, NamedTuple

from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.group_keys import Source

WAKE: Final = "redrive"
"""The key of a seat that tells its member of a redrive, or of a record to skip."""
MAX_COPIES: Final = 10_000
MAX_REPEATS: Final = 100


class LetterTopic(NamedTuple):
    """A dead-letter topic of the group. Each list has an offset for each partition, or ends early.

    Attributes:
        first_ends: the ends when the group first used the topic.
        searched: members have searched up to here for dead letters that no writer has counted.
    """

    first_ends: list[int]
    searched: list[int]


class Tally(NamedTuple):
    """The group's dead letters of one origin topic in one partition of a dead-letter topic.

    Attributes:
        start: those before this offset were redriven or discarded.
        end: the offset after the last one that was counted.
        letters: the number that was counted from ``start`` on.
        copies: the offsets from ``start`` on that do not count: they were redriven or discarded
            singly, or only repeat a redriven dead letter.
    """

    start: int
    end: int
    letters: int
    copies: list[int]

    def remaining(self, log_start: int) -> int:
        """The most that can be left in a partition which begins at ``log_start``."""
        return min(self.letters, max(self.end - max(self.start, log_start), 0))


class Redrive(NamedTuple):
    """Dead letters of one origin partition that were redriven, and are not finished."""

    topic: str
    number: int
    partition: int
    offsets: list[int]

    @property
    def dead(self) -> Source:
        return Source(self.topic, self.number, self.partition)


class OpenRound(NamedTuple):
    """The dead letters of a writer from ``round`` on are not committed. If ``member`` has left the
    group, they never will be. All dead letters of a writer without such a key are committed."""

    member: int
    round: int


class Stamp(NamedTuple):
    """The header with which a dead letter names its commit."""

    writer: str
    round: int

    def __str__(self) -> str:
        return f"{self.writer}/{self.round}"

    @staticmethod
    def parse(header: bytes | None) -> "Stamp | None":
        writer, _, rest = (header or b"").decode("latin-1").partition("/")
        round = keys.number_of(rest)
        return None if round is None else Stamp(writer, round)


class Marks(NamedTuple):
    """What the owners of a partition know of its dead letters. Its commits store this.

    Attributes:
        end: no record from this offset on has a dead letter.
        time_ms: none that has one was appended later.
        first_ms: the time of the first record that was repeated. Earlier dead letters with these
            offsets are from a deleted topic of the same name.
        after_redriven: the offset after the last redriven record that a handler has finished, if
            the group was further then, or else 0. ``redriven_end``: after the highest such record.
        dead, ends, starts, stops: an item for each time that the group has finished the records
            from ``start`` to ``stop`` again. Their dead letters before ``end`` in the partition
            ``dead`` no longer count.
    """

    end: int
    time_ms: int
    first_ms: int
    after_redriven: int
    redriven_end: int
    dead: list[str]
    ends: list[int]
    starts: list[int]
    stops: list[int]

    def has_ended(self, dead: Source, letter_offset: int, offset: int, time_ms: int) -> bool:
        """``offset`` and ``time_ms`` are those of the record."""
        return time_ms >= self.first_ms and any(
            letter_offset < end and start <= offset < stop and name == str(dead)
            for name, end, start, stop in self._repeated()
        )

    def ends_at(self, position: int) -> dict[Source, int]:
        """The ends of the dead letters for a repetition that has stopped at ``position``."""
        found = (
            (Source.parse(name), end) for name, end, _, at in self._repeated() if at == position
        )
        return {dead: end for dead, end in found if dead is not None}

    def with_letter(self, offset: int, time_ms: int) -> "Marks":
        return self._replace(end=max(self.end, offset + 1), time_ms=max(self.time_ms, time_ms))

    def with_redriven(self, offset: int, position: int) -> "Marks":
        after = offset + 1 if offset + 1 < position else 0
        return self._replace(after_redriven=after, redriven_end=max(self.redriven_end, offset + 1))

    def with_first(self, time_ms: int) -> "Marks":
        return self._replace(first_ms=min(self.first_ms, time_ms) if self.dead else time_ms)

    def with_repeated(self, dead: Source, end: int, offsets: range) -> "Marks":
        kept, start, stop = [], offsets.start, offsets.stop
        for each in self._repeated():
            its_dead, its_end, its_start, its_stop = each
            if its_dead != str(dead) or its_end > end or its_stop < start or its_start > stop:
                kept.append(each)
            elif its_end == end:
                start, stop = min(start, its_start), max(stop, its_stop)
            elif its_start < start or its_stop > stop:
                kept.append(each)
        newest = sorted([*kept, (str(dead), end, start, stop)], key=itemgetter(1))[-MAX_REPEATS:]
        names, ends, starts, stops = map(list, zip(*newest, strict=True))
        return self._replace(dead=names, ends=ends, starts=starts, stops=stops)

    def _repeated(self) -> Iterator[tuple[str, int, int, int]]:
        return zip(self.dead, self.ends, self.starts, self.stops, strict=False)


NO_MARKS: Final = Marks(0, 0, 0, 0, 0, [], [], [], [])


def round_key(writer: str) -> str:
    return f"{keys.LETTER_ROUND}{writer}"


def marks_key(origin: Source) -> str:
    return f"{keys.LETTER_MARKS}{origin}"


def tally_in(value: bytes | None) -> Tally:
    return keys.decode(Tally, value) or Tally(0, 0, 0, [])


def tally_key(origin_topic: str, dead: Source) -> str:
    return f"{keys.LETTERS}{origin_topic}/{dead}"


def parse_tally_key(key: str) -> tuple[str, Source] | None:
    origin_topic, _, rest = key.removeprefix(keys.LETTERS).partition("/")
    dead = Source.parse(rest)
    return None if dead is None else (origin_topic, dead)


def redrive_key(origin: Source, revision: int, number: int) -> str:
    """The keys of a partition sort in the order in which they were written."""
    return f"{keys.REDRIVEN}{origin}/{revision:019}.{number:03}"


def origin_in(key: str) -> Source | None:
    """The origin partition in the key of a :class:`Redrive`."""
    return Source.parse(key.removeprefix(keys.REDRIVEN).rpartition("/")[0])


def redrive_in(value: bytes) -> Redrive:
    return keys.decode(Redrive, value) or Redrive("", 0, 0, [])
