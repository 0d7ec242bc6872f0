"""The directory of a replica with transactions, written batch by batch without a node."""

from quorumlog._base.runtime.system import SystemClock, SystemDisk
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import TRANSACTIONAL, Draft, Kind
from quorumlog.log.format.records import encode_body
from quorumlog.log.format.transaction_end import TransactionEnd
from quorumlog.log.log import Log
from quorumlog.server.partition.producer_snapshot import AppliedBatch
from quorumlog.server.partition.start_command import StartCommand
from quorumlog.server.partition.transaction_state import TransactionState
from quorumlog.types import RecordData


class ReplicaFiles:
    """Each batch has one record with the key ``k``, and is flushed at once. It is committed unless
    ``commits`` is false."""

    def __init__(self, path):
        self.path, self.term, self.commits = path, 1, True
        config = LogConfig(fsync="never")
        self.log = Log.open(SystemDisk(), str(path), config, SystemClock(), is_complete=True)
        (path / "lock").mkdir()
        self._state = TransactionState()

    def send(self, value, producer_id=0):
        """A batch with a producer is transactional."""
        plain = Draft.of(encode_body([RecordData(value, key=b"k")]), 1)
        flags = TRANSACTIONAL if producer_id else 0
        if producer_id:
            self._state.add_batch(producer_id, 0, AppliedBatch(0, 1, self.log.end_offset, 0))
        self._append(Draft(plain.body, plain.body_crc, 1, producer_id=producer_id, flags=flags))

    def end(self, producer_id, outcome, *, is_removed=False):
        """``is_removed``: the command is missing, as after a compaction."""
        first_offset = self._state.open[producer_id].first_offset
        end = TransactionEnd(producer_id, 0, outcome, self.log.next_index, first_offset)
        self._state.add_end(end, self.log.end_offset, 0)
        self._append(Draft.of(b"", kind=Kind.NOOP) if is_removed else end.draft())

    def repeat_state(self, start_offset=0):
        self._state.aborted = self._state.aborted.ending_after(start_offset)
        command = StartCommand(start_offset, 0, 0, transactions=self._state.encode())
        self._append(Draft.of(command.encode(), kind=Kind.COMMAND))

    def _append(self, draft):
        log = self.log
        log.append([draft.stamp(log.next_index, self.term, log.end_offset, 1000 + log.next_index)])
        if self.commits:
            log.advance_commit_floor(log.last_index)
        log.sync()
