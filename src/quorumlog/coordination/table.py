"""A table, for programs with asyncio."""

import uuid
from collections.abc import AsyncGenerator, Iterable
from types import EllipsisType
from typing import Generic

from quorumlog._base.runtime import checks
from quorumlog._base.runtime.complete_reads import complete_read
from quorumlog.codec import Codec
from quorumlog.coordination import arguments
from quorumlog.coordination.arguments import HasId, Values
from quorumlog.coordination.leases import AsyncLease, Granting, granted
from quorumlog.coordination.locking import DEFAULT_TTL_S, AsyncLocks
from quorumlog.coordination.models import Change, Entry, Listing, V
from quorumlog.coordination.ports import TablePort
from quorumlog.coordination.transactions import AsyncTransaction
from quorumlog.coordination.watches import AsyncWatch
from quorumlog.errors import ComparisonFailed, InvalidArgument, InvariantViolation
from quorumlog.protocol import table_limits as limits
from quorumlog.protocol._pb import table_pb2 as pb


class AsyncTable(AsyncLocks, Generic[V]):
    """Keys with values. Each change has a revision, which is greater than all before it.

    Reads are linearizable. The object belongs to the table that it has used first: if that is
    deleted, its calls raise ``UnknownTopic`` or ``TopicRecreated``.
    """

    def __init__(self, port: TablePort, codec: Codec[V] | None) -> None:
        """Use ``client.table``."""
        self.name = port.name
        self._port = port
        self._values = Values(port.name, codec)

    def _port_of_locks(self) -> TablePort:
        return self._port

    async def get(self, key: str, *, local: bool = False) -> Entry[V] | None:
        """Return the entry of ``key``, or None.

        Args:
            local: let any replica answer, also without a majority. The entry may be out of date.
        """
        found = await self._port.get(arguments.checked_key(key), checks.flag("local", local))
        return None if found is None else self._values.entry(found)

    async def get_many(self, keys: Iterable[str], *, local: bool = False) -> dict[str, Entry[V]]:
        """Return the entries of up to 1,000 keys, at one revision. Missing keys are left out."""
        if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
            raise checks.wrong_type("keys", "a list of str", keys)
        wanted = dict.fromkeys(map(arguments.checked_key, keys))
        limits.check_count(len(wanted), "keys in one read")
        response = await self._port.get_many(
            pb.GetRequest(keys=wanted, local=checks.flag("local", local))
        )
        found = {message.key: message for message in response.entries}
        return {key: self._values.entry(found[key]) for key in wanted if key in found}

    async def list(
        self, prefix: str = "", *, after: str = "", limit: int | None = None, local: bool = False
    ) -> Listing[V]:
        """Return the entries whose keys begin with ``prefix``, sorted by key.

        Up to 10,000 entries and 4 MiB are read at one revision. The rest of a longer list may be
        newer than its ``revision``.

        Args:
            after: return only the keys after this one.
            limit: return at most this number of entries.
            local: as in ``get``.
        """
        request = pb.ListRequest(
            prefix=checks.text("prefix", prefix),
            after=checks.text("after", after),
            local=checks.flag("local", local),
        )
        remaining = limits.MAX_TOKEN if limit is None else checks.number("limit", limit)
        entries: list[Entry[V]] = []
        revisions = []
        while remaining:
            request.limit = min(remaining, (1 << 32) - 1)
            response = await self._port.list(request)
            revisions.append(response.revision)
            entries.extend(map(self._values.entry, response.entries))
            if not response.has_more:
                break
            remaining -= len(response.entries)
            request.after = entries[-1].key
        return Listing(entries, min(revisions))

    @complete_read
    async def history(self, key: str) -> AsyncGenerator[Change[V], None]:
        """Return the changes of ``key``, newest first, as far as compaction has kept them."""
        request = pb.HistoryRequest(key=arguments.checked_key(key))
        while True:
            response = await self._port.history(request)
            for event in response.events:
                yield self._values.change(event)
            if not response.cursor:
                return
            request.cursor = response.cursor

    def watch(
        self, prefix: str = "", *, key: str | None = None, start_revision: int | None = None
    ) -> AsyncWatch[V]:
        """Return the changes of the keys that begin with ``prefix``, or of one ``key``.

        Args:
            start_revision: the first revision to return. None: the next one.
        """
        if prefix and key is not None:
            raise InvalidArgument("a watch must have a prefix or a key, not both")
        request = pb.WatchRequest(prefix=checks.text("prefix", prefix))
        if key is not None:
            request.prefix, request.exact = arguments.checked_key(key), True
        if start_revision is not None:
            request.start_revision = max(checks.number("start_revision", start_revision, 0), 1)
        return AsyncWatch(self._port, self._values, request)

    async def put(
        self,
        key: str,
        value: V,
        *,
        if_revision: int | EllipsisType = ...,
        if_absent: bool = False,
        ttl_s: float | None = None,
        lease: HasId | int | None = None,
        fencing_token: int | None = None,
    ) -> int:
        """Set ``key``, and return its new revision. An earlier time to live or lease is dropped.

        Args:
            if_revision: only if the key is at this revision. 0: only if it does not exist.
                Omit it for no condition: None is refused.
            if_absent: only if the key does not exist.
            ttl_s: delete the key after this time.
            lease: delete the key when this lease of the table ends.
            fencing_token: only if the key was not written with a newer token. The token of a lock
                that this client has acquired is also refused as soon as the lock is lost.

        Raises:
            ComparisonFailed, StaleFencingToken, LeaseEnded, TableFull, InvalidArgument: nothing
                was changed.
            OutcomeUnknown: no answer within the time limit. The key may have been set.
        """
        transaction = self.transaction(fencing_token=fencing_token)
        if if_revision is not ...:
            transaction.if_revision(key, if_revision)
        if checks.flag("if_absent", if_absent):
            transaction.if_absent(key)
        return (await transaction.put(key, value, ttl_s=ttl_s, lease=lease).commit()).revision

    async def delete(
        self, key: str, *, if_revision: int | EllipsisType = ..., fencing_token: int | None = None
    ) -> bool:
        """Delete ``key``, and return whether it existed. Arguments and errors are as in ``put``."""
        if if_revision is not ...:
            transaction = self.transaction(fencing_token=fencing_token).delete(key)
            await transaction.if_revision(key, if_revision).commit()
            return bool(if_revision)
        if fencing_token is None:
            return bool((await self.transaction().delete(key).commit()).revision)
        # A new token is stored also if the key is absent, so the revision does not tell.
        exists = True
        while True:
            transaction = self.transaction(fencing_token=fencing_token).delete(key)
            try:
                await (transaction.if_present if exists else transaction.if_absent)(key).commit()
                return exists
            except ComparisonFailed:
                exists = not exists

    def transaction(self, *, fencing_token: int | None = None) -> AsyncTransaction[V]:
        """Begin a transaction: conditions on this table, and writes to any tables and topics.

        Args:
            fencing_token: as in ``put``, for all keys that it changes in this table.
        """
        return AsyncTransaction(self._port, self._values, fencing_token)

    def lease(self, ttl_s: float = DEFAULT_TTL_S) -> Granting[AsyncLease]:
        """Create a lease, which is renewed in the background. Its keys are deleted when it ends.

        Restarts and pauses normally do not extend a TTL. But a new leader that has itself been down
        needs the clock of the node that made the last write. If that node is down, or its machine
        has rebooted or had its clock set, everything expires later by up to 10 s, plus the time in
        which no replica ran.

        Args:
            ttl_s: the lease ends this long after its last renewal. 0.1 or more.
        """
        grant = pb.Grant(ttl_ms=arguments.ttl_ms(ttl_s, limits.MIN_LEASE_TTL_MS))

        async def create() -> AsyncLease:
            found = await granted(AsyncLease, self._port, grant)
            if found is None:
                raise InvariantViolation("the table has refused a lease without a reason")
            return found[0]

        return Granting(create())

    async def revoke(self, lease: HasId | int) -> bool:
        """End a lease or a lock of any program now, and return whether it existed.

        Its holder notices that at the next renewal. Until then, only the fencing token stops it.
        """
        command = pb.Command(
            request_id=uuid.uuid4().bytes, revoke=arguments.lease_id(lease, self.name)
        )
        return bool((await self._port.write(command)).revision)
