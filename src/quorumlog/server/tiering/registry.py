"""The small objects by which a bucket says which nodes use it, and which partitions it has.

A leader uploads only when it finds the objects of all nodes of the partition. Otherwise a node with
another bucket, or with a folder that only it can see, would take the only copy of the records.

======================================  ========================================================
``CLUSTER/nodes/NODE``                  the announcement of a node: its token, and its keys
``CLUSTER/partitions/RAFT_GROUP``       says that this partition may have objects
======================================  ========================================================

The *token* is new for each start of a node, and gossip has it too. So an announcement with the
present token shows that the running process writes to this bucket. The list of partitions lets the
cluster find the objects of purged topics, which the metadata no longer has.

The *keys* are the node's encryption keys, of which the announcement has only fingerprints. The
reconcilers in ``tiering/`` are the main callers.
"""

import json
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from quorumlog.errors import ConfigError
from quorumlog.server.partition.bucket.catalog import partition_folder
from quorumlog.server.partition.bucket.storage import ObjectStorage
from quorumlog.types import NodeId, RaftGroupId

if TYPE_CHECKING:
    from quorumlog.log.segments.key_ring import KeyRing

TOKEN_TAG: Final = "bucket"
"""The tag of gossip with ``TieringConfig.token``."""


class Registry:
    """The announcements and the list of partitions of one cluster in a bucket. Its methods raise as
    those of :class:`ObjectStorage`.
    """

    def __init__(self, storage: ObjectStorage, cluster_id: str) -> None:
        self._storage = storage
        self._cluster_id = cluster_id
        self._nodes = f"{cluster_id}/nodes"
        self._partitions = f"{cluster_id}/partitions"

    async def add_node(self, node: NodeId) -> None:
        """Announce this process, which runs ``node``, and its keys."""
        config = self._storage.config
        keys = config.keys
        fingerprints = [fingerprint_of(keys, name) for name in keys.names] if keys else []
        announcement = _encoded(keys=fingerprints, token=config.token)
        # Other writes wait until the bucket is known to be the cluster's. This one finds that out.
        await self._storage.put_unchecked(f"{self._nodes}/{node}", announcement)

    async def has_node(self, node: NodeId, token: str) -> bool:
        """Whether the process with ``token`` has announced itself in this bucket."""
        return await self._keys_of(node, token) is not None

    async def check_node(self, node: NodeId, name: str, token: str | None) -> None:
        """Raise ConfigError unless ``node`` can read what this node uploads. ``token`` is that of
        its process. With None, as for a node that does not run, an announcement of any of its
        processes counts. ``name`` is that of the node, for the error."""
        fingerprints = await self._keys_of(node, token)
        if fingerprints is None:
            raise ConfigError(
                f"nothing is uploaded, because {name} has not written to this node's bucket since "
                "its start: start all nodes with the same --object-storage, which all of them "
                "can reach"
            )
        keys = self._storage.config.keys
        if keys and keys.active and fingerprint_of(keys, keys.active) not in fingerprints:
            raise ConfigError(
                f"nothing is uploaded, because {name} is missing this node's key {keys.active!r}: "
                "start all nodes with the same key file"
            )

    async def add_partition(self, group: RaftGroupId, name: str) -> None:
        """List a partition. Call this before its first upload, or a purge would miss
        its objects."""
        await self._storage.put(f"{self._partitions}/{group}", _encoded(partition=name))

    async def partitions(self) -> Sequence[RaftGroupId]:
        """The Raft groups of the partitions that may have objects."""
        names = (each.rpartition("/")[2] for each in await self._storage.names_in(self._partitions))
        return [RaftGroupId(int(each)) for each in names if each.isascii() and each.isdigit()]

    async def empty_partition(self, group: RaftGroupId) -> int:
        """Remove the objects of a partition, and return their number."""
        names = await self._storage.names_in(partition_folder(self._cluster_id, group))
        await self._storage.delete(names)
        return len(names)

    async def remove_partition(self, group: RaftGroupId) -> None:
        """Take a partition off the list, when it has no objects and can get none any more."""
        await self._storage.delete([f"{self._partitions}/{group}"])

    async def _keys_of(self, node: NodeId, token: str | None) -> list[object] | None:
        """The fingerprints in the announcement of ``node``. None: there is none with ``token``."""
        try:
            announcement = json.loads(await self._storage.get(f"{self._nodes}/{node}"))
            return list(announcement["keys"]) if token in (None, announcement["token"]) else None
        except (FileNotFoundError, ValueError, KeyError, TypeError):
            return None


def _encoded(**fields: object) -> bytes:
    return json.dumps({"format": 1, **fields}).encode()


def fingerprint_of(keys: "KeyRing", name: str) -> str:
    """Tells two keys with the same name apart, and reveals nothing about them."""
    import hmac

    text = f"quorumlog key fingerprint {name}".encode()
    return hmac.digest(keys.key(name) or b"", text, "sha256")[:16].hex()
