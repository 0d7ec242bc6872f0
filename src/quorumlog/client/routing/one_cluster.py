"""Keeps a client in one cluster, although an address may lead to another one.

A node that starts without its data can form a second cluster at its old address. So a client with
several addresses first *surveys* them: it asks all at once for their cluster. Later it compares the
cluster in each metadata with its own. It follows only a restore, or a cluster that has replaced its
own at all addresses, and logs that.

Calls for a partition need no check, because the id of their topic is valid in one cluster only.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Final

from quorumlog._base.quoting import shell_word
from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.tasks import start_task
from quorumlog.client.routing.retry import Patience
from quorumlog.client.transport import ADMIN_SERVICE, Connection
from quorumlog.errors import (
    OutcomeUnknown,
    QuorumlogError,
    Unavailable,
    WrongCluster,
)
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.doubt import not_sent

GET_METADATA: Final = ADMIN_SERVICE + "GetMetadata"

_MEMBER_WAIT_S: Final = 0.05
_STRANGER_WAIT_S: Final = 0.3
"""How long a survey waits for the other addresses after a response: briefly if that cluster lists
them all as its nodes, and longer if not. On a slow network, it waits as long as the response
took."""

_log = get_logger(__name__)


class OneCluster:
    """The cluster of one client.

    Attributes:
        id: empty until a node has named it.
        stranger: says which address has led to another cluster, until the own one responds again.
    """

    def __init__(
        self, connection: Callable[[str], Connection], patience: Patience | None = None
    ) -> None:
        self.patience = patience or Patience()
        self.id = ""
        self.stranger = ""
        self._predecessor = ""
        """The cluster from which this one was restored."""
        self._connection = connection
        self._choosing = asyncio.Lock()
        self._surveys = 0
        self._conflict = ""
        """The outcome of the last survey in :meth:`choose`."""

    async def choose(self, servers: Sequence[str], timeout_s: float) -> str | None:
        """Learn the cluster of ``servers``. Returns the first of them that has named it, or None.
        Concurrent callers share a survey.

        Raises:
            WrongCluster: they belong to several clusters.
        """
        first = None
        surveys = self._surveys
        async with self._choosing:
            if surveys == self._surveys and not self.id:
                limit_s = min(timeout_s, self.patience.limit_s())
                answers = _without_replaced(await self._survey(servers, limit_s))
                self._surveys += 1
                self._conflict = _conflict_of(answers)
                if answers and not self._conflict:
                    first = next(iter(answers))
                    self._adopt(answers[first])
        if self._conflict:
            raise WrongCluster(self._conflict)
        return first

    async def confirm(self, address: str, known: Iterable[str], timeout_s: float) -> None:
        """Ask the node at ``address`` for its cluster, before a call that any node serves. Raises
        as :meth:`check`, also if the node does not respond."""
        try:
            metadata = await ask_cluster(self._connection(address), timeout_s)
        except QuorumlogError as error:
            if error.is_answer:
                return  # a node without a majority only tells its status
            self.note_failure(address, error)
            if isinstance(error, OutcomeUnknown):
                raise not_sent(f"{address} does not respond: {error}") from error
            if isinstance(error, Unavailable):
                error.is_definite = True
            raise
        await self.check(address, metadata, known)

    async def check(self, address: str, metadata: pb.Metadata, known: Iterable[str]) -> None:
        """Return if ``metadata``, the response from ``address``, is of this client's cluster.

        Args:
            known: all addresses at which that cluster may be.

        Raises:
            Unavailable: it is of another one. The own cluster responds elsewhere, or may return.
            WrongCluster: all addresses lead to other clusters, and not to the same one.
        """
        if self.id in ("", metadata.cluster_id):
            self._adopt(metadata)
            return
        others = [each for each in known if each != address]
        answers = await self._survey(others, self.patience.limit_s())
        if self.id == metadata.cluster_id:
            return  # a concurrent call has followed the restore
        own = [each for each in answers.values() if each.cluster_id == self.id]
        is_restored = metadata.HasField("restored") and metadata.cluster_id != self._predecessor
        if is_restored and not any(each.leader for each in own):
            # Producers continue without an error, although acknowledged records may be lost.
            backup_ms = metadata.restored.backup_ms
            _log.warning("cluster_restored", cluster_id=metadata.cluster_id, backup_ms=backup_ms)
            self._adopt(metadata)
            return
        self.stranger = (
            f"{address} belongs to cluster {metadata.cluster_id} now, but this client has used "
            f"cluster {self.id}"
        )
        if own or len(answers) < len(others):
            raise not_sent(self.stranger)
        if conflict := _conflict_of({address: metadata, **answers}):
            raise WrongCluster(conflict)
        # No node of the old cluster is left, so a new client would use this one too.
        _log.warning("cluster_replaced", cluster_id=metadata.cluster_id, old_cluster_id=self.id)
        self._adopt(metadata)

    def note_failure(self, address: str, error: QuorumlogError) -> None:
        """After a timeout, find out whether the node is only slow."""
        self.patience.note_failure(error, address, partial(self._probe, address))

    async def _probe(self, address: str, timeout_s: float) -> None:
        await ask_cluster(self._connection(address), timeout_s)

    def _adopt(self, metadata: pb.Metadata) -> None:
        self.id = metadata.cluster_id
        self._predecessor = metadata.restored.cluster_id
        self.stranger = self._conflict = ""

    async def _survey(self, addresses: Sequence[str], timeout_s: float) -> dict[str, pb.Metadata]:
        """Return the metadata of the ``addresses`` that respond in time, in their order."""
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        answers: dict[str, pb.Metadata] = {}
        deadline_s = began_s + timeout_s

        async def ask(address: str) -> None:
            nonlocal deadline_s
            listed: set[str] = set()
            try:
                metadata = await ask_cluster(self._connection(address), timeout_s)
            except QuorumlogError as error:
                if not error.is_answer:
                    self.note_failure(address, error)
                    return
            else:
                listed = {node.address for node in metadata.nodes}
                if listed:
                    answers[address] = metadata
            wait_s = _MEMBER_WAIT_S if listed.issuperset(addresses) else _STRANGER_WAIT_S
            now_s = loop.time()
            deadline_s = min(deadline_s, now_s + max(wait_s, now_s - began_s))

        tasks = [start_task(ask(address)) for address in addresses]
        try:
            pending = set(tasks)
            while pending and loop.time() < deadline_s:
                _, pending = await asyncio.wait(
                    pending, timeout=deadline_s - loop.time(), return_when=asyncio.FIRST_COMPLETED
                )
        finally:
            for task in tasks:
                task.cancel()
        for task in tasks:
            if task.done() and not task.cancelled():
                task.result()  # raises what is a bug
        return {address: answers[address] for address in addresses if address in answers}


async def ask_cluster(connection: Connection, timeout_s: float) -> pb.Metadata:
    """Return the metadata of a node, without topics."""
    # No topic has the empty name. Without a name, the node would describe all topics.
    request = pb.MetadataRequest(topics=[""])
    return await connection.unary(GET_METADATA, request, pb.Metadata, timeout_s)


def _without_replaced(answers: Mapping[str, pb.Metadata]) -> dict[str, pb.Metadata]:
    """Omit the leftovers of a restored cluster's predecessor, unless they have a majority."""
    replaced = {each.restored.cluster_id for each in answers.values()}
    replaced -= {each.cluster_id for each in answers.values() if each.leader}
    return {address: each for address, each in answers.items() if each.cluster_id not in replaced}


def _conflict_of(answers: Mapping[str, pb.Metadata]) -> str:
    """Return the message for ``answers`` from several clusters, or an empty one."""
    addresses: dict[str, list[str]] = {}
    for address, metadata in answers.items():
        addresses.setdefault(metadata.cluster_id, []).append(address)
    if len(addresses) < 2:
        return ""
    clusters = "; ".join(f"cluster {name} at {', '.join(at)}" for name, at in addresses.items())
    commands = " and ".join(
        f"`quorumlog cluster status --server {shell_word(at[0])}`" for at in addresses.values()
    )
    return (
        f"the addresses of this client belong to different clusters ({clusters}): compare "
        f"{commands}, and stop the nodes of the wrong cluster, or remove their addresses"
    )
