"""The members of a group according to its log (Raft §6).

A CONFIG batch contains one :class:`Members`. It applies as soon as the batch is in the log,
committed or not. If the batch is truncated, the previous configuration applies again.

Body of a CONFIG batch, little-endian; version 2 is used for joint configurations only:

=======  ====  ==============  =================================================================
offset   size  field           meaning
=======  ====  ==============  =================================================================
0        1     version         1, or 2 with ``outgoing_count``
1        2     voter_count
3        2     learner_count
5        2     outgoing_count  version 2 only, not 0
5 or 7         ids             voters, learners, outgoing: one byte for the length, then the id,
                               UTF-8
=======  ====  ==============  =================================================================

The steps from one configuration to the next:

::

    C_old ---> joint (C_new, C_old) ---> C_new
               appended on request       appended by the leader when the joint one is committed

If the voters do not change, no joint configuration is needed: C_new is appended at once.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from quorumlog.errors import InvalidArgument, InvariantViolation, ProtocolError
from quorumlog.types import Buffer, Index, NodeId

_FINAL: Final = 1
_JOINT: Final = 2
_COUNTS = struct.Struct("<BHH")
_JOINT_COUNTS = struct.Struct("<BHHH")
_MAX_ID_BYTES: Final = 255
_MAX_COUNT: Final = 0xFFFF


@dataclass(frozen=True, slots=True)
class Members:
    """The configuration of a Raft group: its voters and its learners. All tuples are sorted and
    have no duplicates. No voter is a learner.

    With ``outgoing``, the configuration is *joint*: the group changes from those voters to
    ``voters``, and every decision needs a majority of both (Raft §6). Without voters, the
    configuration is not known yet: such a node only receives messages.
    """

    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...] = ()
    """They receive the log and do not vote, except a learner that is also in ``outgoing``."""
    outgoing: tuple[NodeId, ...] = ()
    """The previous voters during a change to ``voters``; empty in a final configuration."""

    def __post_init__(self) -> None:
        for name in ("voters", "learners", "outgoing"):
            object.__setattr__(self, name, tuple(sorted(getattr(self, name))))
        for group in (self.voters + self.learners, self.outgoing):
            if len(set(group)) != len(group):
                raise InvalidArgument(f"a node is named twice in the configuration {group}")
            for node_id in group:
                if not 0 < len(node_id.encode()) <= _MAX_ID_BYTES:
                    raise InvalidArgument(
                        f"a node id must have 1 to {_MAX_ID_BYTES} bytes, not {node_id!r}"
                    )
        if self.outgoing and not self.voters:
            raise InvalidArgument("a joint configuration must have voters to change to")
        if max(len(self.voters), len(self.learners), len(self.outgoing)) > _MAX_COUNT:
            raise InvalidArgument(
                f"a group can have at most {_MAX_COUNT} voters and as many learners"
            )

    @property
    def voting(self) -> tuple[NodeId, ...]:
        """All members whose vote counts in at least one of the two majorities, sorted."""
        return tuple(sorted({*self.voters, *self.outgoing})) if self.outgoing else self.voters

    @property
    def all_nodes(self) -> tuple[NodeId, ...]:
        """All members that receive the log, sorted."""
        return tuple(sorted({*self.voters, *self.learners, *self.outgoing}))

    @property
    def final(self) -> "Members":
        """The configuration that follows a joint one."""
        return Members(self.voters, self.learners)

    def encode(self) -> bytes:
        counts = (len(self.voters), len(self.learners))
        if self.outgoing:
            parts = [_JOINT_COUNTS.pack(_JOINT, *counts, len(self.outgoing))]
        else:
            parts = [_COUNTS.pack(_FINAL, *counts)]
        for node_id in self.voters + self.learners + self.outgoing:
            raw = node_id.encode()
            parts += (bytes((len(raw),)), raw)
        return b"".join(parts)

    @staticmethod
    def decode(body: Buffer) -> "Members":
        """The inverse of :meth:`encode`. Raises ProtocolError for anything else."""
        raw = bytes(body)
        try:
            voter_count, learner_count, outgoing_count, at = _unpack_counts(raw)
            ids: list[NodeId] = []
            for _ in range(voter_count + learner_count + outgoing_count):
                end = at + 1 + raw[at]
                if end > len(raw):
                    raise ProtocolError("the configuration ends within a node id")
                ids.append(NodeId(raw[at + 1 : end].decode()))
                at = end
            known = voter_count + learner_count
            members = Members(
                tuple(ids[:voter_count]), tuple(ids[voter_count:known]), tuple(ids[known:])
            )
        except (struct.error, IndexError, UnicodeDecodeError, InvalidArgument) as error:
            raise ProtocolError(f"not an encoded configuration: {error}") from error
        if members.encode() != raw:
            raise ProtocolError("the configuration is not in its canonical form")
        return members


def _unpack_counts(raw: bytes) -> tuple[int, int, int, int]:
    """The numbers of voters, learners and outgoing voters, and the byte position of the ids."""
    version = raw[0]
    if version == _FINAL:
        _, voter_count, learner_count = _COUNTS.unpack_from(raw)
        return voter_count, learner_count, 0, _COUNTS.size
    if version == _JOINT:
        _, voter_count, learner_count, outgoing_count = _JOINT_COUNTS.unpack_from(raw)
        return voter_count, learner_count, outgoing_count, _JOINT_COUNTS.size
    raise ProtocolError(f"unknown version {version} of a configuration")


class Configurations:
    """The newest committed configuration and those after it. Truncation may make any of them
    current."""

    def __init__(self, initial: Members, entries: Sequence[tuple[Index, Members]]) -> None:
        self._entries: list[tuple[Index, Members]] = [(Index(0), initial)]
        self.current = initial
        for index, members in entries:
            self.append(index, members)

    @property
    def current_index(self) -> Index:
        """The index of the current configuration; 0 if it did not come from the log."""
        return self._entries[-1][0]

    def may_be_voter(self, node_id: NodeId) -> bool:
        """Whether ``node_id`` votes in any of the configurations that apply or may apply again."""
        return any(
            node_id in members.voters or node_id in members.outgoing for _, members in self._entries
        )

    def append(self, index: Index, members: Members) -> None:
        if index <= self.current_index:
            raise InvariantViolation(f"configuration {index} follows that of {self.current_index}")
        self._entries.append((index, members))
        self.current = members

    def truncate(self, from_index: int) -> None:
        """Remove the configurations at ``from_index`` and above."""
        while self._entries[-1][0] >= from_index:
            if len(self._entries) == 1:
                raise InvariantViolation(f"no configuration is left below index {from_index}")
            self._entries.pop()
            self.current = self._entries[-1][1]

    def committed(self, commit_index: int) -> None:
        """Remove the configurations that can never apply again, because ``commit_index`` is
        committed."""
        while len(self._entries) > 1 and self._entries[1][0] <= commit_index:
            del self._entries[0]


def step_towards(target: Members, current: Members) -> Members:
    """The configuration to append next on the way from ``current``, a final one, to ``target``.

    Raises:
        InvalidArgument: ``target`` is joint, has no voters, or has a voter that is neither a voter
            nor a learner now.
    """
    if target.outgoing:
        raise InvalidArgument("a configuration change must name only the new voters and learners")
    if not target.voters:
        raise InvalidArgument("a group must have at least one voter")
    for node_id in new_voters(target, current):
        if node_id not in current.learners:
            raise InvalidArgument(f"{node_id} must be a learner before it becomes a voter")
    if target.voters == current.voters:
        return target
    return Members(target.voters, target.learners, current.voters)


def new_voters(target: Members, current: Members) -> tuple[NodeId, ...]:
    return tuple(node_id for node_id in target.voters if node_id not in current.voters)
