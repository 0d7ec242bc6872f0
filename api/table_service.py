"""``quorumlog.tables.v1.Tables``: tables, leases, locks and queues, at any node.

A table is a topic with one partition, and its leader runs a ``TableServer``. A request that is
marked ``direct`` is served here or refused with ``NotLeader``: its sender looks for the leader
itself. For any other request, this node finds the leader, marks the request, and forwards it. So a
request is forwarded at most once.

A node that forwards a write repeats it as a client would, and keeps a ``Doubt``: whether an earlier
attempt may have taken effect. If so, it must not report a definite failure. Each attempt names a
leader epoch, a Raft term or a part of one, and is valid only in that epoch. A doubt is fenced
if the epoch of the last attempt makes all earlier attempts invalid (``protocol/doubt.py``).

A transaction can also write to other topics and tables. These writes are its *parts*. After the
commit, the table's leader sends them to the leaders of their targets with ``Deliver``.

A request can also name one consumer group in the *shared table* of groups. It then goes to the
leader of that table, and sees only the keys of the group (``groups/stores/shared.py``).

The methods with capital letters are the calls of ``table.proto``. ``api/services.py`` creates the
service. Most handlers ignore ``caller``, because permissions are checked before a handler runs.
``Services.run`` calls :meth:`TableService.run` while the node runs.

An ``Admission`` (``protocol/leader_epochs.py``) notes the epoch in which an attempt has arrived.
The table's server checks it before the append, and raises ``NotLeader`` if that epoch has ended.
"""

import asyncio
import operator
import uuid
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Sequence
from copy import copy
from functools import partial
from itertools import islice, pairwise
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

from quorumlog._base.quoting import command_line
from quorumlog._base.runtime.call_groups import CallGroups
from quorumlog._base.runtime.metrics import RequestMetrics
from quorumlog._shared.permissions.rules import DESCRIBE, GROUP
from quorumlog.api.serving import holds
from quorumlog.api.serving.call_streams import one_by_one
from quorumlog.api.writing.write_attempts import in_its_epoch
from quorumlog.errors import InvalidArgument, NotFound, QuorumlogError, RecordTooLarge, UnknownTopic
from quorumlog.log.format.records import content_size
from quorumlog.protocol import table_limits as limits
from quorumlog.protocol._pb import table_pb2 as pb
from quorumlog.protocol.doubt import Doubt, KnownEpochs, unconfirmed_refusal
from quorumlog.protocol.group_keys import SHARED_ID
from quorumlog.protocol.leader_epochs import Admission
from quorumlog.protocol.names import (
    KAFKA_TRANSACTIONS,
    SHARED_GROUP,
    SHARED_GROUPS,
    check_clients_may_write,
    group_of_table,
    topic_of_table,
)
from quorumlog.protocol.topic_id import TopicId
from quorumlog.protocol.wire_errors import clip, metadata_of
from quorumlog.server.access.call_rules import rule_of
from quorumlog.server.access.callers import Caller
from quorumlog.server.access.checked_call import CheckedCall
from quorumlog.server.access.denials import Allows, without_hidden
from quorumlog.server.access.gate import Gate
from quorumlog.server.access.quotas.storage import Storage
from quorumlog.server.broker.leader_relay import LeaderRelay
from quorumlog.server.broker.limits import Limits
from quorumlog.server.broker.response_memory import Hold
from quorumlog.server.broker.roles.reads import ReadBroker
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.partition.values import Fetch

if TYPE_CHECKING:
    from quorumlog._shared.tables.server import Outcome, TableServer
    from quorumlog.server.groups.stores.shared import SharedGroup
    from quorumlog.server.transactions.node import NodeTransactions

TABLES: Final = pb.DESCRIPTOR.services_by_name["Tables"]
_WRITE: Final = f"/{TABLES.full_name}/Write"
_WRITE_STREAM: Final = f"/{TABLES.full_name}/WriteStream"
_GET_STREAM: Final = f"/{TABLES.full_name}/GetStream"
_LIST_TRANSACTIONS: Final = f"/{TABLES.full_name}/ListTransactions"
_LIST_SHARED: Final = f"/{TABLES.full_name}/ListSharedGroups"

_FOR_SHARED_GROUPS: Final = (
    "Get",
    "List",
    "Write",
    "CreateSharedGroup",
    "DeleteSharedGroup",
    "MoveSharedGroup",
)
"""The calls that can name one group in the shared table."""


class _Response(Protocol):
    """Any response of this service. Each names the topic that has served it."""

    topic_id: int


R = TypeVar("R", bound=_Response)

_SHARED_COMMANDS: Final = 8
_SHARED_REQUESTS: Final = limits.MAX_OPERATIONS // _SHARED_COMMANDS
"""Requests with at most ``_SHARED_COMMANDS`` commands share a batch with those of other clients, up
to this number of requests. They then share one write and its messages between nodes. Only requests
with equal admissions share a batch, and renewals only with each other."""

CallTables = Callable[[str, str, Any, float], Awaitable[Any]]
"""Calls a method of this service at another node: address, method, request, timeout in seconds."""


class TableService:
    """The handlers of the Tables service. They pass each request to the server of its table, at
    this node or at the leader."""

    def __init__(
        self,
        broker: ReadBroker,
        tables: NodeTables,
        storage: Storage,
        relay: LeaderRelay,
        call: CallTables,
        limits: Limits,
        gate: Gate,
        transactions: "Callable[[], NodeTransactions]",
        metrics: RequestMetrics | None = None,
    ) -> None:
        self._transactions = transactions
        self._metrics = metrics or RequestMetrics()
        self._broker = broker
        self._tables = tables
        self._storage = storage
        self._relay = relay
        self._call = call
        self._limits = limits
        self._gate = gate
        self._writes = CallGroups(_write_all, _SHARED_REQUESTS)
        self._queue = tables.queue_of
        self._epochs = KnownEpochs()

    async def Get(self, request: pb.GetRequest, caller: Caller) -> pb.GetResponse:
        return await self._get(request)

    async def _get(self, request: pb.GetRequest) -> pb.GetResponse:
        return await self._serve(
            "Get", request, lambda table, message: self._keys(table, message).get(message)
        )

    async def List(self, request: pb.ListRequest, caller: Caller) -> pb.ListResponse:
        allows = self._denials("List", request, caller)
        if allows is None:
            return await self._list(request)
        # Clients continue after the last key of a page, so only the last page may be empty. Whole
        # pages get past the hidden keys in few steps.
        limit = request.limit or None
        request.limit = 0
        while True:
            page = await self._list(copy(request))
            shown = without_hidden(page.entries, allows)
            if shown or not page.has_more:
                break
            request.after, request.topic_id = page.entries[-1].key, page.topic_id
        entries = shown[:limit]
        return pb.ListResponse(
            topic_id=page.topic_id,
            revision=page.revision,
            entries=entries,
            has_more=page.has_more or len(entries) < len(shown),
        )

    async def _list(self, request: pb.ListRequest) -> pb.ListResponse:
        return await self._serve(
            "List", request, lambda table, message: self._keys(table, message).list(message)
        )

    def _denials(self, method: str, request: Any, caller: Caller) -> Allows | None:
        """Return the check of the caller's needs if the table is a group's, and a denial may hide
        some of its keys."""
        if not self._gate.is_on or group_of_table(request.table) is None:
            return None
        path = f"/{TABLES.full_name}/{method}"
        checked = CheckedCall(self._gate, path, rule_of(path), caller)
        return checked.allows if checked.has_denials else None

    def _keys(self, server: "TableServer", request: Any) -> "TableServer | SharedGroup":
        """Return the whole table, or the part of it that ``request`` names."""
        if request.table.startswith(SHARED_GROUP):
            return self._tables.shared(server).group(_group_in(request))
        return server

    async def History(self, request: pb.HistoryRequest, caller: Caller) -> pb.HistoryResponse:
        return await self._serve("History", request, lambda table, message: table.history(message))

    async def Watch(self, request: pb.WatchRequest, caller: Caller) -> pb.WatchResponse:
        async def watch() -> pb.WatchResponse:
            return await self._serve(
                "Watch", copy(request), lambda table, message: table.watch(message), request.wait_ms
            )

        purpose = holds.purpose_of(caller, self._gate)
        with holds.until_sent(self._broker.response_memory, caller, purpose) as hold:
            response = await watch()
            size_bytes = response.ByteSize()
            if not hold.may_keep(size_bytes):
                request.start_revision = response.events[0].revision
                request.topic_id = response.topic_id
                del response
                await hold.reserve(size_bytes)
                response = await watch()
                size_bytes = response.ByteSize()
            hold.keep(size_bytes)
        allows = self._denials("Watch", request, caller)
        if allows is None:
            return response
        return pb.WatchResponse(
            topic_id=response.topic_id,
            events=without_hidden(response.events, allows),
            next_revision=response.next_revision,
            revision=response.revision,
        )

    async def ReadLock(self, request: pb.ReadLockRequest, caller: Caller) -> pb.ReadLockResponse:
        return await self._serve(
            "ReadLock", request, lambda table, message: table.read_lock(message), request.wait_ms
        )

    async def ListLocks(self, request: pb.ListLocksRequest, caller: Caller) -> pb.ListLocksResponse:
        return await self._serve(
            "ListLocks", request, lambda table, message: table.list_locks(message)
        )

    def GetStream(
        self, requests: AsyncIterable[pb.GetRequest], caller: Caller
    ) -> AsyncIterator[pb.GetResponse]:
        return one_by_one(self.Get, requests, caller, self._metrics.durations[_GET_STREAM])

    def WriteStream(
        self, requests: AsyncIterable[pb.WriteRequest], caller: Caller
    ) -> AsyncIterator[pb.WriteResponse]:
        return one_by_one(self.Write, requests, caller, self._metrics.durations[_WRITE_STREAM])

    async def Write(self, request: pb.WriteRequest, caller: Caller) -> pb.WriteResponse:
        check_clients_may_write(request.table)
        limits.check_count(len(request.commands), "commands in one call")
        for command in request.commands[:]:
            for part in command.transaction.parts[:]:
                self._check_sizes(part)
            if not (request.direct or command.request_id or command.renew or command.await_parts):
                # This node may have to send the command again, and the id lets the leader see that.
                command.request_id = uuid.uuid4().bytes
        if request.direct:
            return await self._serve("Write", request, self._write)
        doubt = Doubt()
        attempt = partial(self._epochs.attempt, request, 0, doubt)
        response: pb.WriteResponse = await self._serve(
            "Write", request, self._write, doubt=doubt, attempt=attempt
        )
        response.ClearField("epoch")
        if doubt.exists and not doubt.is_fenced:
            from quorumlog.protocol.table_results import is_refusal

            # An earlier attempt may still arrive and succeed, so a refusal is not final.
            for command, result in zip(request.commands, response.results, strict=True):
                if is_refusal(command, result):
                    result.CopyFrom(_failed(unconfirmed_refusal()))
        return response

    async def _write(self, server: "TableServer", request: pb.WriteRequest) -> pb.WriteResponse:
        """Carry out ``request`` at this node, which leads the table. If the request names a stale
        epoch, nothing is written, and the response tells only the present epoch."""

        keys = self._keys(server, request)

        async def write(admission: Admission | None) -> pb.WriteResponse:
            commands = request.commands[:]
            # This raises if the commands would exceed a quota of stored bytes.
            self._storage.admit_commands(request.table, commands)
            if len(commands) <= _SHARED_COMMANDS and all(map(_can_share, commands)):
                target = (keys, admission, limits.keeps_leases(commands))
                size_bytes = request.ByteSize()
                with Doubt() as doubt:
                    outcomes = await self._writes.send(target, (commands, doubt), size_bytes)
            else:
                outcomes = await keys.write(commands, admission)
            return pb.WriteResponse(results=map(self._result, outcomes))

        if not request.HasField("attempt"):
            return await write(None)
        led = self._broker.led(topic_of_table(request.table), 0, TopicId(request.topic_id))
        return await in_its_epoch(led, request, pb.WriteResponse, write)

    def _result(self, outcome: "Outcome") -> pb.Result:
        if not isinstance(outcome, QuorumlogError):
            return outcome
        self._metrics.count_error(_WRITE, outcome.reason)
        return _failed(outcome)

    def _check_sizes(self, part: pb.Part) -> None:
        """Raise RecordTooLarge if a record of ``part`` exceeds this node's limit. No record is
        larger than its part, so a small part needs no further check."""
        if part.ByteSize() <= self._limits.max_record_bytes:
            return
        for record in part.records:
            self._limits.check_record_size(content_size(record.key, record.value, record.headers))

    async def Receive(self, request: pb.ReceiveRequest, caller: Caller) -> pb.ReceiveResponse:
        return await self._serve(
            "Receive",
            request,
            lambda table, message: self._queue(table).receive(message),
            request.wait_ms,
        )

    async def Settle(self, request: pb.SettleRequest, caller: Caller) -> pb.SettleResponse:
        return await self._serve(
            "Settle",
            request,
            lambda table, message: self._queue(table).settle(message),
            doubt=Doubt(),
        )

    async def AlterQueue(
        self, request: pb.AlterQueueRequest, caller: Caller
    ) -> pb.AlterQueueResponse:
        return await self._serve(
            "AlterQueue",
            request,
            lambda table, message: self._queue(table).changes.alter(message),
            doubt=Doubt(),
        )

    async def ListSharedGroups(
        self, request: pb.ListSharedGroupsRequest, caller: Caller
    ) -> pb.ListSharedGroupsResponse:
        request.table = SHARED_GROUPS
        page: pb.ListSharedGroupsResponse = await self._serve(
            "ListSharedGroups",
            request,
            lambda table, message: self._tables.shared(table).list(message),
        )
        checked = CheckedCall(self._gate, _LIST_SHARED, rule_of(_LIST_SHARED), caller)
        page.groups[:] = [
            group for group in page.groups if checked.allows((DESCRIBE, GROUP, group))
        ]
        return page

    async def CreateSharedGroup(
        self, request: pb.SharedGroupRequest, caller: Caller
    ) -> pb.SharedGroupResponse:
        group = _group_in(request)
        owner = self._gate.principal_of(caller)
        if not request.direct:
            raise InvalidArgument("direct must be set, because the leader has to know the caller")

        async def create(server: "TableServer", _: object) -> pb.SharedGroupResponse:
            await self._tables.shared(server).create(group, owner)
            return pb.SharedGroupResponse()

        return await self._serve("CreateSharedGroup", request, create)

    async def DeleteSharedGroup(
        self, request: pb.SharedGroupRequest, caller: Caller
    ) -> pb.SharedGroupResponse:
        group = _group_in(request)

        async def delete(server: "TableServer", _: object) -> pb.SharedGroupResponse:
            await self._tables.shared(server).delete(group)
            return pb.SharedGroupResponse()

        return await self._serve("DeleteSharedGroup", request, delete, doubt=Doubt())

    async def MoveSharedGroup(
        self, request: pb.MoveSharedGroupRequest, caller: Caller
    ) -> pb.ListResponse:
        """One step of a group's move to its own table. Only nodes call this."""
        return await self._move_shared(request)

    async def _move_shared(self, request: pb.MoveSharedGroupRequest) -> pb.ListResponse:
        group = _group_in(request)
        return await self._serve(
            "MoveSharedGroup",
            request,
            lambda table, message: self._tables.shared(table).move(group, message),
        )

    async def has_shared_group(self, group: str) -> bool:
        """Whether the shared table, which must exist, has this consumer group."""
        try:
            found = await self._get(pb.GetRequest(table=SHARED_GROUP + group, keys=[SHARED_ID]))
        except NotFound:
            return False  # it has a table of its own, which all clients see
        return bool(found.entries)

    def _audit_expiry(self, table: str) -> None:
        gate = self._gate
        if gate.is_on or gate.audit.has_file:
            gate.audit.called("ExpireGroup", None, "", pb.SharedGroupRequest(table=table), "OK")

    async def Deliver(self, request: pb.DeliverRequest, caller: Caller) -> pb.DeliverResponse:
        """Commit parts of transactions to their target, which this node leads. Only nodes call
        this."""
        revisions = request.revisions
        is_complete = 0 < len(revisions) == len(request.parts)
        # The revisions must increase, and lie between these two bounds.
        with_bounds = [0, *revisions, limits.MAX_TOKEN]
        if not is_complete or any(before >= after for before, after in pairwise(with_bounds)):
            raise InvalidArgument("each part must have a revision, and those must increase")
        limits.check_writes(0, request.parts)
        if request.ByteSize() > limits.MAX_DELIVERY_BYTES:
            raise RecordTooLarge(request.ByteSize(), limits.MAX_DELIVERY_BYTES)
        await self._tables.receive(request)
        return pb.DeliverResponse()

    async def Seal(self, request: pb.SealRequest, caller: Caller) -> pb.SealResponse:
        """*Seal* a table, so that no leader appends rows to it again. That is the first step of its
        deletion (``broker/table_deletion.py``). Only nodes call this."""
        return await self._serve("Seal", request, self._seal, doubt=Doubt())

    async def _seal(self, server: "TableServer", request: pb.SealRequest) -> pb.SealResponse:
        await self._tables.seal(request.table, TopicId(request.topic_id))
        return pb.SealResponse()

    # Only nodes call the next three, for Kafka's transactions (``transactions/``).

    async def ConfirmTransaction(
        self, request: pb.ConfirmTransactionRequest, caller: Caller
    ) -> pb.ConfirmTransactionResponse:
        return await self._transactions().serve_confirm(request)

    async def EndTransactions(
        self, request: pb.EndTransactionsRequest, caller: Caller
    ) -> pb.EndTransactionsResponse:
        return await self._transactions().ends.serve(request)

    async def ListTransactions(
        self, request: pb.ListTransactionsRequest, caller: Caller
    ) -> pb.ListTransactionsResponse:
        from quorumlog.api.admin.transaction_calls import keep_visible, list_open

        metadata = self._broker.metadata
        if not metadata.has_topic(KAFKA_TRANSACTIONS) and not request.direct:
            return pb.ListTransactionsResponse()  # the first transactional producer creates it
        request.table = KAFKA_TRANSACTIONS
        page: pb.ListTransactionsResponse = await self._serve(
            "ListTransactions",
            request,
            lambda _, message: list_open(self._transactions().coordinator(), metadata, message),
        )
        rule = rule_of(_LIST_TRANSACTIONS)
        keep_visible(page, CheckedCall(self._gate, _LIST_TRANSACTIONS, rule, caller).allows)
        return page

    async def AbortTransaction(
        self, request: pb.AbortTransactionRequest, caller: Caller
    ) -> pb.AbortTransactionResponse:
        async def abort(*_: object) -> pb.AbortTransactionResponse:
            coordinator = self._transactions().coordinator()
            was_open = await coordinator.abort(request.transactional_id, request.revision)
            return pb.AbortTransactionResponse(was_open=was_open)

        if not self._broker.metadata.has_topic(KAFKA_TRANSACTIONS):
            raise UnknownTopic(KAFKA_TRANSACTIONS)
        request.table = KAFKA_TRANSACTIONS
        return await self._serve("AbortTransaction", request, abort, doubt=Doubt())

    async def FindTransactions(
        self, request: pb.FindTransactionsRequest, caller: Caller
    ) -> pb.FindTransactionsResponse:
        return await self._transactions().serve_find(request)

    async def prepare_deletion(self, table: str, topic_id: TopicId) -> None:
        """Seal the table if it can be deleted without harm, and raise UnsafeChange otherwise.
        ``TopicGuard`` calls this before it deletes a table."""
        sealing = pb.SealRequest(table=table, topic_id=topic_id)
        await self._serve("Seal", sealing, self._seal, doubt=Doubt())

    async def run(self) -> None:
        """Run the tables of this node until this is cancelled."""
        await self._tables.run(
            self._send,
            self._read_for_queue,
            self._relay.look_up,
            self._relay.first_of_key,
            self._move_shared,
            self._audit_expiry,
            lambda replica: self._transactions().coordinate(replica),
        )

    async def _read_for_queue(
        self,
        topic: str,
        partition: int,
        offset: int,
        max_bytes: int,
        wait_s: float,
        topic_id: TopicId,
    ) -> Fetch:
        from quorumlog.server.broker.following.cursor import PartitionCursor

        broker = self._broker
        cursor = PartitionCursor(broker, topic, partition, topic_id, offset, leaders=self._relay)
        # Nested, because a member of JoinGroup may hold memory while it waits for these records.
        owner = ("queues", topic_id)
        with Hold(broker.response_memory, owner, kind="queue", purpose="nested") as hold:
            return await cursor.read(hold, max_bytes, wait_s)

    async def _send(self, request: pb.DeliverRequest) -> None:
        """Deliver parts of this node's transactions to the leader of their target."""
        target = request.parts[0]
        await self._relay.at_leader(
            target.topic,
            target.partition,
            lambda: self._tables.receive(request),
            lambda address, limit_s: self._call(address, "Deliver", request, limit_s),
            TopicId(target.topic_id),
        )

    async def _serve(
        self,
        method: str,
        request: Any,
        call: "Callable[[TableServer, Any], Awaitable[R]]",
        wait_ms: int = 0,
        doubt: Doubt | None = None,
        attempt: Callable[[Callable[[], Awaitable[R]]], Awaitable[R]] = operator.call,
    ) -> R:
        """Return the response to ``request`` from the leader of its table.

        Args:
            method: the name under which the request is forwarded.
            call: serves the request if this node leads.
            wait_ms: how long the leader may hold the request, which extends the time limits.
            doubt: given for a write. It records the attempts that got no result.
            attempt: wraps each attempt of a request that is not ``direct``. ``Write`` uses it to
                name the leader's epoch.
        """
        topic = topic_of_table(request.table)
        if topic != request.table and method not in _FOR_SHARED_GROUPS:
            raise InvalidArgument(f"a group in the shared table has no call {method}")
        try:
            topic_id = TopicId(request.topic_id) or self._broker.metadata.topic_id(topic)
        except UnknownTopic as error:
            command = command_line("quorumlog topic create {} --table on", topic)
            error.args = (f"table {topic!r} does not exist: create it with `{command}`",)
            raise

        async def locally() -> R:
            response = await call(await self._tables.served(topic, topic_id), request)
            response.topic_id = topic_id
            return response

        if request.direct:
            return await locally()
        request.direct = True
        request.topic_id = topic_id  # so that no attempt reaches a table that was created again
        return await self._relay.at_leader(
            topic,
            0,
            lambda: attempt(locally),
            lambda address, limit_s: attempt(lambda: self._call(address, method, request, limit_s)),
            topic_id,
            held_s=min(wait_ms, limits.MAX_WAIT_MS) / 1000,
            doubt=doubt,
        )


def _group_in(request: Any) -> str:
    """Return the id of the shared group that ``request`` names as its table."""
    table: str = request.table
    if not table.startswith(SHARED_GROUP):
        raise InvalidArgument(f"the table must be {SHARED_GROUP!r} and the id of a group")
    return table.removeprefix(SHARED_GROUP)


def _can_share(command: pb.Command) -> bool:
    """Whether the command may share a batch with those of other clients. It must be safe to
    repeat (see ``_write_all``), and must not wait for other partitions, which would delay the
    other clients. The renewal and the revocation of a lease are safe to repeat without an id."""
    can_repeat = command.request_id or command.renew or command.revoke
    return bool(can_repeat) and not (command.await_parts or command.transaction.parts)


async def _write_all(
    target: "tuple[TableServer | SharedGroup, Admission | None, bool]",
    requests: Sequence[tuple[Sequence[pb.Command], Doubt]],
) -> "list[Sequence[Outcome]]":
    """Write the commands of several clients in one batch."""
    server, admission, _ = target
    commands = [command for own_commands, _ in requests for command in own_commands]
    try:
        outcomes = iter(await server.write(commands, admission))
    except asyncio.CancelledError:
        # The call in whose task this batch was written has ended. The other calls write their
        # commands again, but this batch may still be committed.
        for _, doubt in requests:
            doubt.exists = True
        raise
    return [list(islice(outcomes, len(own_commands))) for own_commands, _ in requests]


def _failed(outcome: QuorumlogError) -> pb.Result:
    error = pb.Error(
        reason=outcome.reason,
        message=clip(str(outcome)),
        metadata=metadata_of(outcome),
        retryable=outcome.retryable,
    )
    return pb.Result(error=error)
