"""The commands that change the client state of a partition: bodies of COMMAND batches.

======  ====  =================  ===============================================================
offset  size  field              meaning (little-endian)
======  ====  =================  ===============================================================
0       4     magic              ``QLC``, 1
4       1     what               1: raise the fencing token; 2: advance a checkpoint, never back;
                                 3: set a checkpoint, also back; 4: delete a checkpoint; 5: set a
                                 checkpoint together with the records of the next batch
5       8     number             the token, or the checkpoint's offset; 0 if ``what`` is 4
13      n     name               of the checkpoint, UTF-8; empty if ``what`` is 1
======  ====  =================  ===============================================================
"""

import struct
from typing import Final, NamedTuple

from quorumlog.errors import ProtocolError
from quorumlog.log.format.batch import Draft, Kind
from quorumlog.server.partition.client_state import ClientState
from quorumlog.types import Buffer, Offset

_MAGIC: Final = b"QLC\x01"
_HEAD: Final = struct.Struct("<4sBQ")
_FENCE, _ADVANCE, _SET, _FORGET, _WITH_RECORDS = 1, 2, 3, 4, 5


class RaiseFence(NamedTuple):
    """From this place in the log on, appends with an older token than ``token`` are refused."""

    token: int

    def applied_to(self, client_state: ClientState) -> ClientState:
        return client_state.fenced(self.token)

    def encode(self) -> bytes:
        return _HEAD.pack(_MAGIC, _FENCE, self.token)


class SetCheckpoint(NamedTuple):
    """The command that stores a checkpoint. ``offset`` is the next record to read.

    Without ``rewind``, an offset before the present one changes nothing, so a delayed request
    cannot undo a later one.
    """

    name: str
    offset: Offset
    rewind: bool = False

    def applied_to(self, client_state: ClientState) -> ClientState:
        known = client_state.checkpoints.get(self.name, -1)
        if self.offset <= known and not self.rewind:
            return client_state
        return client_state.with_checkpoint(self.name, self.offset)

    def encode(self) -> bytes:
        what = _SET if self.rewind else _ADVANCE
        return _HEAD.pack(_MAGIC, what, self.offset) + self.name.encode()


class ForgetCheckpoint(NamedTuple):
    """The command that deletes a checkpoint."""

    name: str

    def applied_to(self, client_state: ClientState) -> ClientState:
        return client_state.without_checkpoint(self.name)

    def encode(self) -> bytes:
        return _HEAD.pack(_MAGIC, _FORGET, 0) + self.name.encode()


class SetCheckpointWithRecords(NamedTuple):
    """Sets a checkpoint when the next batch is applied, if that has records or is their gap.

    The leader appends this command and the records together. If the records are lost, the next
    batch is the no-op of a new leader, or the configuration of a node restored from a backup.
    """

    name: str
    offset: Offset

    def applied_to(self, client_state: ClientState) -> ClientState:
        return client_state.with_checkpoint(self.name, self.offset)

    def encode(self) -> bytes:
        return _HEAD.pack(_MAGIC, _WITH_RECORDS, self.offset) + self.name.encode()


ClientStateCommand = RaiseFence | SetCheckpoint | ForgetCheckpoint | SetCheckpointWithRecords


def client_state_draft(command: ClientStateCommand) -> Draft:
    return Draft.of(command.encode(), kind=Kind.COMMAND)


def is_client_state_command(body: Buffer) -> bool:
    """Whether ``body`` is a client state command, of any version. Partitions have other commands
    too."""
    return bytes(body[:3]) == _MAGIC[:3]


def decode_client_state_command(body: Buffer) -> ClientStateCommand:
    """Raises ProtocolError unless an ``encode`` of this release produced ``body``."""
    command: ClientStateCommand | None = None
    if len(body) >= _HEAD.size and bytes(body[:4]) == _MAGIC:
        _, what, number = _HEAD.unpack_from(body)
        try:
            name = str(bytes(body[_HEAD.size :]), "utf-8")
        except UnicodeDecodeError as error:
            raise ProtocolError(f"a checkpoint's name is not UTF-8: {error}") from error
        if what == _FENCE and not name:
            command = RaiseFence(number)
        elif what in (_ADVANCE, _SET) and name:
            command = SetCheckpoint(name, Offset(number), rewind=what == _SET)
        elif what == _FORGET and name and not number:
            command = ForgetCheckpoint(name)
        elif what == _WITH_RECORDS and name:
            command = SetCheckpointWithRecords(name, Offset(number))
    if command is None:
        raise ProtocolError(
            f"this release does not know the client state command {bytes(body[:5])!r}, "
            f"{len(body)} bytes"
        )
    return command
