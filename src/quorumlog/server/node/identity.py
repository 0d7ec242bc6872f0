"""The identity of a node, which its data directory stores. With an empty directory, it is a new
node.

``node.json`` is replaced atomically and durably. The node writes it when it is created, when it
accepts or drops a bootstrap proposal, when it enters a cluster, and before the feature level is
raised. It has format 2, which releases 0.1 and 0.2 refuse. Their own format 1 has no ``level``.
Later releases refuse a ``level`` that they do not know.
While `quorumlog cluster recover` replaces the logs, it has format 3, on which no node starts.

A *bootstrap proposal* is the offer of one new node, the *coordinator*, to form a cluster with
certain others.
"""

import json
import uuid
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import Any

from quorumlog._base.ports import Disk
from quorumlog._base.runtime.durable_files import read_file, replace_file
from quorumlog.errors import Corrupt, UnusableDirectory
from quorumlog.protocol.releases import Level, level_text
from quorumlog.protocol.shared_directory import GROUPS_NAME, IDENTITY_NAME
from quorumlog.server.metadata.levels import NEWEST, UNRAISED
from quorumlog.types import NodeId

# The numbers of the formats.
_FORMAT = 1
_WITH_LEVEL = 2
_IN_RECOVERY = 3
WAY_OUT = (
    "Restore the file. In a cluster, you can instead start with an empty directory as a new node. "
    "If this is the only copy, you can instead restore it from a backup"
)


@dataclass(frozen=True, slots=True)
class Seat:
    """A member of the first configuration of a cluster."""

    node_id: NodeId
    name: str
    address: str


@dataclass(frozen=True, slots=True)
class Proposal:
    """The proposal to form a cluster. Aborted proposals are not stored."""

    cluster_id: str
    coordinator: NodeId
    seats: tuple[Seat, ...]
    level: Level = UNRAISED
    """The feature level with which the cluster begins."""


@dataclass(frozen=True, slots=True)
class Identity:
    """Who a node is, and which cluster it belongs to: the content of ``node.json``."""

    node_id: NodeId
    cluster_id: str = ""
    """Empty until the node enters a cluster. It does not change after that."""
    voters: tuple[Seat, ...] = ()
    """The voters of the metadata's Raft group when this node entered the cluster. This is the
    configuration before the beginning of its log."""
    accepted: Proposal | None = None
    """The bootstrap proposal that this node has accepted."""
    lists_groups: bool = False
    """Whether the node keeps a list of its Raft groups. Nodes of older releases do not."""
    level: Level = UNRAISED
    """Only this release and later ones may use the directory. It is not below the feature level of
    the data."""
    first_level: Level = UNRAISED
    """The feature level with which this node and others have formed the cluster."""
    in_recovery: bool = False
    """The logs may still be those of the node that this one succeeds. Stored as the format."""
    formed_ms: int = 0
    """When this node has formed its cluster, in ms since 1970. 0: it has joined one or got it in
    another way, or an earlier release has written the file."""

    @property
    def is_prepared(self) -> bool:
        """Whether a restore, a recovery, an import or a ``file:`` address has written the
        directory. They leave the addresses of the first nodes empty."""
        return any(not seat.address for seat in self.voters)


def random_id() -> str:
    """Return a unique id of 32 hexadecimal digits."""
    return uuid.uuid4().hex


class IdentityFile:
    """The file ``node.json`` in one directory. All methods block."""

    def __init__(
        self, disk: Disk, directory: str, prefix: str = "", new_id: Callable[[], str] = random_id
    ) -> None:
        """``prefix`` is the beginning of the id of a new node. ``new_id`` returns the rest."""
        self._disk = disk
        self._directory = directory
        self._prefix = prefix
        self._new_id = new_id
        self._path = f"{directory}/{IDENTITY_NAME}"

    def load_or_create(self) -> Identity:
        """Return the identity in the directory, or create one in a new directory. It is durable
        when this returns.

        Raises:
            Corrupt: the identity cannot be read. A new one would make it another node.
            UnusableDirectory: there is data without an identity, of a later release, or of an
                unfinished recovery.
        """
        if not self._disk.exists(self._path):
            if self._disk.exists(f"{self._directory}/{GROUPS_NAME}"):
                raise UnusableDirectory(
                    f"{self._directory} has data but no {IDENTITY_NAME}, so its owner is unknown. "
                    f"{WAY_OUT}"
                )
            identity = Identity(NodeId(f"{self._prefix}{self._new_id()}"))
            self.save(identity)
            return identity
        identity = self.load()
        if identity.in_recovery:
            raise UnusableDirectory(
                f"the recovery of {self._directory} was interrupted: run `quorumlog cluster "
                "recover` again to complete it"
            )
        return identity

    def load(self) -> Identity:
        """Return the identity, which exists, also during a recovery. Raises as
        :meth:`load_or_create`."""
        identity = self.read()
        # The process that wrote it may have died before this sync. Other nodes will know the
        # identity, so it must be durable.
        self._disk.sync_directory(self._directory)
        return identity

    def read(self) -> Identity:
        """As :meth:`load`, but without a sync, which a read-only medium may refuse."""
        raw = read_file(self._disk, self._path)
        try:
            tree = json.loads(raw)
            self._check_level(_level(tree, "level"))
            return _decode(tree)
        except (
            ValueError,
            LookupError,
            TypeError,
            AttributeError,
            OverflowError,
            RecursionError,
        ) as error:
            expected = f"an identity of format {_FORMAT} or {_WITH_LEVEL}"
            raise Corrupt(self._path, 0, expected, repr(error), WAY_OUT) from error

    def _check_level(self, level: Level) -> None:
        if level > NEWEST:
            raise UnusableDirectory(
                f"{self._directory} has feature level {level_text(level)}, and this release knows "
                f"the levels up to {level_text(NEWEST)}: run release {level_text(level)} or later"
            )

    def save(self, identity: Identity) -> None:
        """Store ``identity`` durably."""
        tree = {"format": _WITH_LEVEL, **asdict(identity)}
        if tree.pop("in_recovery"):
            tree["format"] = _IN_RECOVERY
        raw = json.dumps(tree, indent=2).encode()
        replace_file(self._disk, self._path, raw)


def _text(raw: Any) -> str:
    if not isinstance(raw, str):
        raise TypeError(f"{raw!r} is not text")
    return raw


def _level(raw: Any, key: str) -> Level:
    major, minor = raw.get(key, UNRAISED)
    return int(major), int(minor)


def _seats(raw: Any) -> tuple[Seat, ...]:
    return tuple(
        Seat(NodeId(_text(seat["node_id"])), _text(seat["name"]), _text(seat["address"]))
        for seat in raw
    )


def _decode(raw: Any) -> Identity:
    if raw["format"] not in (_FORMAT, _WITH_LEVEL, _IN_RECOVERY):
        raise ValueError(f"format {raw['format']}")
    identity = Identity(
        NodeId(_text(raw["node_id"])),
        _text(raw["cluster_id"]),
        _seats(raw["voters"]),
        lists_groups=raw.get("lists_groups", False) is True,
        level=_level(raw, "level"),
        first_level=_level(raw, "first_level"),
        in_recovery=raw["format"] == _IN_RECOVERY,
        formed_ms=int(raw.get("formed_ms", 0)),
    )
    accepted = raw["accepted"]
    if accepted is None:
        return identity
    proposal = Proposal(
        _text(accepted["cluster_id"]),
        NodeId(_text(accepted["coordinator"])),
        _seats(accepted["seats"]),
        _level(accepted, "level"),
    )
    return replace(identity, accepted=proposal)
