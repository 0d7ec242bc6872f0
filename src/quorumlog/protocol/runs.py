"""The file that tells a data directory from an older copy of it (docs/design/embedded.md).

A *run* lasts from the start of the node of a ``file:`` directory to its end. Each run has a slot,
in which it counts its requests. A copy lacks the later runs, or has a lower count in the last one.
The node writes the file (``local/files/watch.py``), and clients read it
(``client/known_store.py``).

The file is never synced: it is compared only with what running programs remember, and a power
failure ends these too. Any content is valid. Slot ``number % 128`` is little-endian:

======  ====  ========  ====================================================
offset  size  field     meaning
======  ====  ========  ====================================================
0       8     number    counts the runs, from 1
8       8     id        random, because a copy that is used has runs too
16      8     requests  rises before the node carries out what may change data
24      8               zero
======  ====  ========  ====================================================

A client remembers the run that has served it. If the directory does not include that run later, it
was replaced by an older copy.
"""

import os
import struct
from typing import Final, NamedTuple

RUNS_NAME: Final = "quorumlog.runs"

_SLOT: Final = struct.Struct("<QQQ8x")
_SLOTS: Final = 128
_LAST_NUMBER: Final = 1 << 62
"""Higher numbers are damage."""

SLOT_BYTES: Final = _SLOT.size


class Run(NamedTuple):
    """One slot of the file: a start of the node, and how many requests it has counted since."""

    number: int
    id: int
    requests: int

    @property
    def byte_position(self) -> int:
        """Where the slot of this run begins in the file."""
        return self.number % _SLOTS * SLOT_BYTES

    def encode(self) -> bytes:
        return _SLOT.pack(*self)


def decode_runs(raw: bytes) -> list[Run]:
    """Return the runs in the content of the file, oldest first."""
    runs = []
    for byte_position in range(0, min(len(raw) // SLOT_BYTES, _SLOTS) * SLOT_BYTES, SLOT_BYTES):
        run = Run(*_SLOT.unpack_from(raw, byte_position))
        if 0 < run.number < _LAST_NUMBER and run.byte_position == byte_position:
            runs.append(run)
    return sorted(runs)


def read_runs(directory: str) -> list[Run] | None:
    """Return the runs of ``directory``, oldest first. None: the file cannot be read."""
    try:
        with open(f"{directory}/{RUNS_NAME}", "rb", buffering=0) as file:
            return decode_runs(file.read(_SLOTS * SLOT_BYTES))
    except OSError:
        return None


def next_run(runs: list[Run]) -> Run:
    number = runs[-1].number + 1 if runs else 1
    return Run(number, id=int.from_bytes(os.urandom(8)), requests=0)


def includes(runs: list[Run], known: Run) -> bool:
    """Whether a directory with ``runs`` has all that was written up to the moment of ``known``."""
    for run in runs:
        if run.number == known.number:
            return run.id == known.id and run.requests >= known.requests
    # The known run may be missing only because a later run has overwritten its slot.
    return bool(runs) and runs[-1].number >= known.number + _SLOTS
