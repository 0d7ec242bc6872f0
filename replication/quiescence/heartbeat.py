"""The heartbeat that two nodes exchange for all their common groups, as bytes and back.

It travels as a message of the reserved group :data:`HEARTBEAT_GROUP`. Little-endian:

======  ====  ================  ================================================================
offset  size  field             meaning
======  ====  ================  ================================================================
0       1     version           2
1       1     unquiesce_all     1: the receiver unquiesces all groups that it leads and has
                                announced to the sender as quiesced
2       8     incarnation       of the sender's process, drawn at its start
10      8     sequence          grows by one with each heartbeat of that process to the receiver
18      4     count             groups that the sender leads and that are quiesced at the receiver,
                                after this heartbeat
22      8     digest            of those groups: XOR of :func:`mix` of (group, term)
30      8     echo              sequence of the newest heartbeat received from the receiver; all
                                ones: none
38      4     held              microseconds since that one arrived; at most all ones
42      4     quiesced_count
46      4     unquiesced_count
50      24    quiesced          each: group u64, term u64, commit_index u64. The sender leads these
                                groups and has quiesced them
...     16    unquiesced        each: group u64, announced_in u64. These groups are active at the
                                sender. ``announced_in`` is the sequence of the receiver's heartbeat
                                that announced the group as quiesced. It has no meaning if the
                                sender leads the group or knows no leader. Applied before
                                ``quiesced``.
======  ====  ================  ================================================================

An entry of ``unquiesced`` with the group :data:`HEARTBEAT_GROUP` says that the sender is idle
(:mod:`quorumlog.replication.quiescence.rest`).

A first entry of ``unquiesced`` with the group :data:`NOTICE_GROUP` says that quiesced groups of the
sender can replicate. In the place of ``announced_in``, it has the number of messages with commit
notices that this process has sent to the receiver.

The next entries with the group :data:`LOADING_GROUP` have, in the place of ``announced_in``, the
groups whose replicas on the sender are loading (:mod:`quorumlog.replication.readiness`).
"""

import struct
from dataclasses import dataclass
from itertools import takewhile
from typing import Final

from quorumlog.errors import ProtocolError
from quorumlog.types import Buffer, Index, RaftGroupId, Term

HEARTBEAT_GROUP: Final = RaftGroupId((1 << 64) - 1)
"""No group has this number."""

NOTICE_GROUP: Final = RaftGroupId((1 << 64) - 5)
"""The reserved group of commit notices (:mod:`quorumlog.replication.quiescence.notices`)."""

LOADING_GROUP: Final = RaftGroupId((1 << 64) - 6)
"""No group has this number either."""

MAX_LOADING: Final = 4096
"""Loading replicas in one heartbeat. Further ones seem ready, but decline the leadership."""

MAX_ENTRIES: Final = 16_384
"""Groups in each list of one heartbeat, 640 KiB in all. The digest covers groups that do not fit.
"""

_VERSION: Final = 2
_HEAD = struct.Struct("<B?QQIQQIII")
_QUIESCED = struct.Struct("<QQQ")
_UNQUIESCED = struct.Struct("<QQ")
_U64: Final = (1 << 64) - 1
_U32: Final = (1 << 32) - 1
_NO_ECHO: Final = _U64


@dataclass(slots=True)
class QuiescedGroup:
    """The announcement that a Raft group is quiesced, with the term and the commit index of its
    leader."""

    group: RaftGroupId
    term: Term
    commit_index: Index


@dataclass(slots=True)
class UnquiescedGroup:
    """The announcement that a Raft group is no longer quiesced."""

    group: RaftGroupId
    announced_in: int = 0


@dataclass(slots=True)
class Heartbeat:
    """The message that one node sends to another for all their Raft groups."""

    incarnation: int
    sequence: int
    count: int = 0
    digest: int = 0
    quiesced: tuple[QuiescedGroup, ...] = ()
    unquiesced: tuple[UnquiescedGroup, ...] = ()
    unquiesce_all: bool = False
    echo: tuple[int, float] | None = None
    """The sequence of the newest heartbeat from the receiver, and the seconds since it arrived."""
    notices_sent: int | None = None
    """Messages with commit notices to the receiver so far. None: the quiesced groups of the sender
    do not replicate."""
    loading: tuple[RaftGroupId, ...] = ()

    @property
    def is_idle(self) -> bool:
        return bool(self.unquiesced) and self.unquiesced[-1].group == HEARTBEAT_GROUP


def mix(group: int, term: int) -> int:
    """A 64-bit hash (the finalizer of SplitMix64, applied twice)."""
    value = group
    for each in (0, term):
        value = (value + each + 0x9E3779B97F4A7C15) & _U64
        value = ((value ^ (value >> 30)) * 0xBF58476D1CE4E5B9) & _U64
        value = ((value ^ (value >> 27)) * 0x94D049BB133111EB) & _U64
        value ^= value >> 31
    return value


def encode(heartbeat: Heartbeat) -> bytes:
    echoed, held_s = (_NO_ECHO, 0.0) if heartbeat.echo is None else heartbeat.echo
    unquiesced = [_UNQUIESCED.pack(LOADING_GROUP, group) for group in heartbeat.loading]
    unquiesced += [_UNQUIESCED.pack(each.group, each.announced_in) for each in heartbeat.unquiesced]
    if heartbeat.notices_sent is not None:
        unquiesced.insert(0, _UNQUIESCED.pack(NOTICE_GROUP, heartbeat.notices_sent))
    head = _HEAD.pack(
        _VERSION,
        heartbeat.unquiesce_all,
        heartbeat.incarnation,
        heartbeat.sequence,
        heartbeat.count,
        heartbeat.digest,
        echoed,
        min(round(held_s * 1e6), _U32),
        len(heartbeat.quiesced),
        len(unquiesced),
    )
    quiesced = [
        _QUIESCED.pack(each.group, each.term, each.commit_index) for each in heartbeat.quiesced
    ]
    return b"".join((head, *quiesced, *unquiesced))


def decode(payload: Buffer) -> Heartbeat:
    """The inverse of :func:`encode`. Raises ProtocolError for anything else."""
    if len(payload) < _HEAD.size:
        raise ProtocolError(
            f"a heartbeat must have at least {_HEAD.size} bytes, not {len(payload)}"
        )
    (
        version,
        unquiesce_all,
        incarnation,
        sequence,
        count,
        digest,
        echoed,
        held_us,
        quiesced_count,
        unquiesced_count,
    ) = _HEAD.unpack_from(payload)
    if version != _VERSION or payload[1] > 1:
        raise ProtocolError(f"a heartbeat begins with version {payload[0]} and flag {payload[1]}")
    if echoed == _NO_ECHO and held_us:
        raise ProtocolError(f"a heartbeat without an echo has a delay of {held_us} us")
    if max(quiesced_count, unquiesced_count) > MAX_ENTRIES:
        raise ProtocolError(
            f"a heartbeat must have at most {MAX_ENTRIES} quiesced and unquiesced groups each, not "
            f"{quiesced_count} and {unquiesced_count}"
        )
    unquiesced_at = _HEAD.size + quiesced_count * _QUIESCED.size
    if len(payload) != unquiesced_at + unquiesced_count * _UNQUIESCED.size:
        raise ProtocolError(
            f"a heartbeat with {quiesced_count} quiesced and {unquiesced_count} unquiesced groups "
            f"cannot have {len(payload)} bytes"
        )
    quiesced = tuple(
        QuiescedGroup(RaftGroupId(group), Term(term), Index(index))
        for group, term, index in _QUIESCED.iter_unpack(payload[_HEAD.size : unquiesced_at])
    )
    unquiesced = tuple(
        UnquiescedGroup(RaftGroupId(group), announced_in)
        for group, announced_in in _UNQUIESCED.iter_unpack(payload[unquiesced_at:])
    )
    notices_sent = None
    if unquiesced and unquiesced[0].group == NOTICE_GROUP:
        notices_sent, unquiesced = unquiesced[0].announced_in, unquiesced[1:]
    marked = takewhile(lambda each: each.group == LOADING_GROUP, unquiesced)
    loading = tuple(RaftGroupId(each.announced_in) for each in marked)
    return Heartbeat(
        incarnation,
        sequence,
        count,
        digest,
        quiesced,
        unquiesced[len(loading) :],
        unquiesce_all,
        None if echoed == _NO_ECHO else (echoed, held_us / 1e6),
        notices_sent,
        loading,
    )
