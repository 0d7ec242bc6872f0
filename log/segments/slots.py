"""Two slots that are written in turn, for a small value that is replaced and always has a valid
copy.

Each slot has its own page, so a write that is torn by a power failure damages at most one slot. The
valid slot with the higher number counts.

A damaged slot is either a torn write, which was never durable, or corruption of the newest value.
Where this difference matters, each slot has copies: further pairs after the first, written before
the same sync. Then the newest value survives the corruption of any single copy, even if the other
slot is torn.

Little-endian:

======  ====  ========  ========================================================================
offset  size  field     meaning
======  ====  ========  ========================================================================
0       4     magic     says what the payload is, and its version
4       8     number    counts the writes, from 1
12      n     payload   of a size fixed by the kind of slot
12+n    4     crc       CRC-32C of bytes 0 to 12+n-1
======  ====  ========  ========================================================================
"""

import struct
from typing import Final

from fastcrc.crc32 import iscsi as crc32c

from quorumlog._base.ports import File, Readable

SLOT_STRIDE: Final = 4096
"""Distance between two slots: the largest unit that a disk writes at once."""

_HEAD = struct.Struct("<4sQ")
_CRC = struct.Struct("<I")


class SlotPair:
    """A pair of slots at ``byte_position`` of a file, for payloads of ``payload_bytes``.

    With ``copies`` above 1 there are as many pairs after each other, and each slot is in all of
    them.
    """

    def __init__(
        self, magic: bytes, byte_position: int, payload_bytes: int, copies: int = 1
    ) -> None:
        self._magic = magic
        self._payload_bytes = payload_bytes
        self.end = byte_position + 2 * copies * SLOT_STRIDE
        """The byte position after all pages."""
        self._places = range(byte_position, self.end, SLOT_STRIDE)
        """The byte positions of all slots. Even and odd numbers alternate."""
        self._copies = tuple(self._places[::2]), tuple(self._places[1::2])
        self._number = 0

    @property
    def slot_bytes(self) -> int:
        return _HEAD.size + self._payload_bytes + _CRC.size

    def load(self, file: Readable) -> bytes | None:
        """The newest valid payload, or None if no slot is valid."""
        newest: bytes | None = None
        self._number = 0
        for place in self._places:
            found = self._decode(file.read_at(place, self.slot_bytes))
            if found is not None and found[0] > self._number:
                self._number, newest = found
        return newest

    def damaged(self, file: Readable) -> list[int]:
        """Byte positions of slots that were written and are invalid: torn by a power failure, or
        corrupt."""
        raws = [(place, file.read_at(place, self.slot_bytes)) for place in self._places]
        return [place for place, raw in raws if raw.strip(b"\0") and self._decode(raw) is None]

    def store(self, file: File, payload: bytes) -> None:
        """Write ``payload`` over the older slot. Durable after the next sync of the file.

        The next ``store`` must not come before that sync. Otherwise a power failure could tear both
        slots.
        """
        self._number += 1
        try:
            head = _HEAD.pack(self._magic, self._number) + payload
            slot = head + _CRC.pack(crc32c(head))
            for place in self._copies[self._number % 2]:
                file.write_at(place, [slot])
        except BaseException:
            # The next store overwrites the incomplete slot, and not the valid one.
            self._number -= 1
            raise

    def store_again(self, file: File, payload: bytes) -> None:
        """Write the loaded payload again in the same slot. The other slot does not change.

        After a failed sync, a page may be readable and clean without being on disk. This makes the
        next sync write it. It also repairs a damaged copy.
        """
        number = self._number
        try:
            self._number -= 1
            self.store(file, payload)
        finally:
            self._number = number

    def _decode(self, raw: bytes) -> tuple[int, bytes] | None:
        if len(raw) < self.slot_bytes:
            return None
        magic, number = _HEAD.unpack_from(raw)
        (crc,) = _CRC.unpack_from(raw, self.slot_bytes - _CRC.size)
        if magic != self._magic or crc != crc32c(raw[: -_CRC.size]):
            return None
        return number, raw[_HEAD.size : -_CRC.size]
