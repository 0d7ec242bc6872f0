"""Reads the journal of a node once, for a backup, a dump or a check of its replicas.

These need no keys, but an encrypted journal cannot be read without them. The backup of a running
node then waits until the node has written the batches to their segments.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from quorumlog._base.ports import Disk
from quorumlog.errors import ConfigError, KeyMissing, WrongKey
from quorumlog.log.format.batch import Batch
from quorumlog.log.journal.anchor import JournalPaths, load_anchor
from quorumlog.log.journal.beside_node import is_running, journaled_batches, retry_while_changing
from quorumlog.log.journal.reading import JournalEnd, check_journal, has_journal
from quorumlog.types import RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

_POLL_S: Final = 0.5
_MAX_WAIT_S: Final = 180.0
"""Several times as long as a node keeps a batch in its journal."""


class JournalReading:
    """The journal of one directory of Raft groups, as it is when this object is created.

    The wait is a step of its own, so that the waits for the workers of a node can overlap.

    Attributes:
        key_error: why the batches are unknown. Only the stored checksums were checked then.
    """

    def __init__(self, disk: Disk, groups_directory: str, keys: "KeyRing | None") -> None:
        """Read the journal, or only its end if ``keys`` do not match.

        Raises:
            Corrupt: the journal is damaged or missing.
            StorageError, OSError
        """
        self._disk = disk
        self._paths = JournalPaths(groups_directory)
        self._batches: Mapping[RaftGroupId, list[Batch]] = {}
        self.key_error: KeyMissing | WrongKey | ConfigError | None = None
        self._unread_end: JournalEnd | None = None
        try:
            self._batches = journaled_batches(disk, groups_directory, keys)
        except (KeyMissing, WrongKey, ConfigError) as error:
            self.key_error = error
            check = partial(check_journal, disk, groups_directory)
            self._unread_end = retry_while_changing(disk, groups_directory, check)

    def batches_of(self, group: RaftGroupId) -> Sequence[Batch]:
        """The batches of ``group``, in the order of the journal."""
        return self._batches.get(group, ())

    def wait_for_unread(self, sleep: Callable[[float], None] = time.sleep) -> None:
        """Return when each batch that was acknowledged before the creation of this object is in
        :meth:`batches_of`, or in its segment.

        Raises:
            KeyMissing, WrongKey: the keys cannot read the journal, and no running node has emptied
                it.
            OSError
        """
        error, end = self.key_error, self._unread_end
        if error is None or end is None:
            return
        state = f"the node has not written them within {_MAX_WAIT_S:.0f} s"
        for _ in range(int(_MAX_WAIT_S / _POLL_S)):
            # First, because a node that stops removes its journal before it releases the lock.
            was_running = is_running(self._disk, self._paths.groups)
            if self._is_written(end):
                return
            if not was_running:
                state = "a start of the node would write them"
                break
            sleep(_POLL_S)
        raise type(error)(
            f"{self._paths.journal} is encrypted, and may have acknowledged records that are not "
            f"in the segments ({state}): pass the key file of the node with --keys"
        ) from error

    def _is_written(self, end: JournalEnd) -> bool:
        """Whether the node needs none of the writes through ``end`` any more."""
        if not has_journal(self._disk, self._paths.groups):
            return True
        anchor = load_anchor(self._disk, self._paths)
        if anchor is None:
            return False
        return anchor.term != end.term or anchor.first_index > end.last_index
