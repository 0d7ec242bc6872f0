"""``node.last-run``: what the node of a directory leaves to the next one (docs/design/embedded.md).

A *run* is the life of one node of a ``file:`` directory, from its start to its stop. ``LocalNode``
reads and writes the file.

The file is only a hint, and is not synced. Without it, a node opens all partitions at its start,
and not at their first use. It also trusts less of the time that has passed, so that retention may
delete records later.
"""

import json
from contextlib import closing, suppress
from typing import Final, NamedTuple

from quorumlog._base.ports import Disk
from quorumlog.protocol.shared_directory import LAST_RUN_NAME
from quorumlog.server.cleaning.lone_clock import MAX_GAPS, ClockState, Gap

NAME: Final = LAST_RUN_NAME

_FORMAT: Final = 1
_SIZE_BYTES: Final = 1024
"""The text is padded to this size, so that one write replaces all of it."""


class LastRun(NamedTuple):
    """The content of the file, which a node writes at its start and at its end.

    Attributes:
        clock: the readings of the wall clock and of the monotonic clock. With them, the next node
            tells time that has really passed from a wall clock that has jumped. Its *gaps* are the
            periods that only the wall clock has seen.
        settled_index: the last index of the metadata's log, if the node has stopped *settled*: with
            all parts of transactions delivered to their partitions. Otherwise 0. Only after a
            settled stop may the next node leave partitions closed. Every start of every release
            appends to that log, so a value that is out of date does not match it.
    """

    clock: ClockState
    settled_index: int

    def encode(self) -> bytes:
        fields = {"format": _FORMAT, **self.clock._asdict(), "settled_index": self.settled_index}
        return json.dumps(fields).encode().ljust(_SIZE_BYTES)

    @classmethod
    def decode(cls, content: bytes) -> "LastRun | None":
        """Parse the file. Returns None if it is damaged, or has another format."""
        try:
            fields = json.loads(content)
            gaps = tuple(Gap(*map(_integer, gap)) for gap in fields["gaps"])
            clock = ClockState(_integer(fields["wall_ms"]), _integer(fields["monotonic_ms"]), gaps)
            is_valid = len(gaps) <= MAX_GAPS and all(gap.start_ms <= gap.end_ms for gap in gaps)
            if fields["format"] == _FORMAT and is_valid:
                return cls(clock, _integer(fields["settled_index"]))
        except (ValueError, KeyError, TypeError, RecursionError):
            pass
        return None


def _integer(value: object) -> int:
    if not isinstance(value, int) or abs(value) >= 2**63:
        raise ValueError("not an integer of 64 bits")
    return value


def load_last_run(disk: Disk, directory: str) -> LastRun | None:
    with suppress(OSError), closing(disk.open_readonly(f"{directory}/{NAME}")) as file:
        return LastRun.decode(bytes(file.read_at(0, _SIZE_BYTES)))
    return None


def save_last_run(disk: Disk, directory: str, run: LastRun) -> None:
    """Write the file, and ignore errors: a disk that is full or fails must not keep the node from
    starting or stopping."""
    with suppress(OSError), closing(disk.open(f"{directory}/{NAME}", create=True)) as file:
        file.write_at(0, [run.encode()])
