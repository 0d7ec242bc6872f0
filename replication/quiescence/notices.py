"""The commit indexes of quiesced groups, which one message carries for all groups of two nodes.

A follower learns the commit index from the next request of its leader. If none follows soon, an
active leader sends an empty one, which needs a timer and gets a response. A quiesced leader leaves
that to its node, which adds one message to its next frame to the follower's node, or sends it
after ``commit_notice_s``. The message has the reserved group ``NOTICE_GROUP``. Little-endian:

======  ====  ===========  =====================================================================
offset  size  field        meaning
======  ====  ===========  =====================================================================
0       1     version      1
1       8     incarnation  of the sender's process, as in its heartbeats
9       8     number       of this message among all that the process sent the receiver, from 0
17      24    notices      each: group u64, term u64, commit_index u64. At least one
======  ====  ===========  =====================================================================

A notice stays true, so it may be late or duplicated. ``protocol.py`` detects lost messages.
"""

import asyncio
import struct
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import starmap
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog.errors import ProtocolError
from quorumlog.replication.quiescence.heartbeat import MAX_ENTRIES, NOTICE_GROUP
from quorumlog.replication.quiescence.protocol import QuiescenceProtocol
from quorumlog.replication.replica import Replica
from quorumlog.replication.worklists import Worklists
from quorumlog.types import Buffer, Index, NodeId, RaftGroupId, Term

_log = get_logger(__name__)

_VERSION: Final = 1
_HEAD = struct.Struct("<BQQ")
_NOTICE = struct.Struct("<QQQ")

Notice = tuple[RaftGroupId, Term, Index]
"""Group, term and commit index. It is a plain tuple, because nearly every batch makes one."""


@dataclass(slots=True)
class Notices:
    """One message with commit notices."""

    incarnation: int
    number: int
    notices: list[Notice]


def encode(message: Notices) -> bytes:
    head = _HEAD.pack(_VERSION, message.incarnation, message.number)
    return head + b"".join(starmap(_NOTICE.pack, message.notices))


def decode(payload: Buffer) -> Notices:
    """The inverse of :func:`encode`. Raises ProtocolError for anything else."""
    count, rest = divmod(len(payload) - _HEAD.size, _NOTICE.size)
    if rest or not 1 <= count <= MAX_ENTRIES:
        raise ProtocolError(
            f"a message must have 1 to {MAX_ENTRIES} whole commit notices, not {len(payload)} bytes"
        )
    version, incarnation, number = _HEAD.unpack_from(payload)
    if version != _VERSION:
        raise ProtocolError(f"commit notices must have version {_VERSION}, not {version}")
    return Notices(incarnation, number, list(_NOTICE.iter_unpack(payload[_HEAD.size :])))


class CommitNotices:
    """The part of a node that sends and receives the commit notices of its quiesced groups, with
    one timer for all of them. Called in the event loop."""

    def __init__(
        self,
        *,
        incarnation: int,
        replicas: Mapping[RaftGroupId, Replica],
        protocol: QuiescenceProtocol,
        delay_s: float,
        work: Worklists[Replica],
    ) -> None:
        """``delay_s``: see ``RaftConfig.commit_notice_s``."""
        self._incarnation = incarnation
        self._replicas = replicas
        self._protocol = protocol
        self._delay_s = delay_s
        self._work = work
        self._due: defaultdict[NodeId, dict[Replica, None]] = defaultdict(dict)
        """By node: the leaders whose followers there may not know their commit indexes."""
        self._timer: asyncio.TimerHandle | None = None

    def committed(self, replicas: Iterable[Replica]) -> None:
        """Plan notices for these quiesced leaders."""
        due = self._due
        for replica in replicas:
            if (leadership := replica.core.leadership) is not None:
                for peer in leadership.peers:
                    due[peer][replica] = None
        if due and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._delay_s, self._send_due)

    def add_to_frames(self) -> None:
        """Add the due notices to the frames that are about to be sent."""
        if not self._due:
            return
        for peer, frame in self._work.frames.items():
            notices = []
            for replica in self._due.pop(peer, ()):
                core = replica.core
                if core.leadership is None or not core.replicates_quiesced:
                    continue  # an active leader has sent requests to all followers
                if core.leadership.take_commit_notice(peer, core.commit_index):
                    notices.append((replica.group, core.term, core.commit_index))
            for first in range(0, len(notices), MAX_ENTRIES):
                number = self._protocol.next_notices(peer)
                message = Notices(self._incarnation, number, notices[first : first + MAX_ENTRIES])
                frame.append((NOTICE_GROUP, encode(message)))
        if not self._due and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def receive(self, sender: NodeId, payload: memoryview) -> None:
        """Handle a message with commit notices."""
        try:
            message = decode(payload)
        except ProtocolError as error:
            _log.warning("peer_message_refused", group=NOTICE_GROUP, peer=sender, error=str(error))
            return
        self._protocol.notices_arrived(sender, message.incarnation, message.number)
        for group, term, commit_index in message.notices:
            replica = self._replicas.get(group)
            if replica is not None and replica.takes_part:
                replica.core.commit_noticed(term, commit_index)
                self._work.to_apply.add(replica)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _send_due(self) -> None:
        self._timer = None
        for peer in self._due:
            self._work.frames.setdefault(peer, [])
        self._work.finish()
