"""Aborts the transactions that no coordinator is going to end.

The table of transactional ids ends every transaction that it knows. But a restore can bring back a
partition or a group with a transaction that the table lacks, and the table can be lost. So each
node looks at the partitions and the groups that it leads. If it finds the same transaction twice,
it asks the coordinator, and aborts the transaction there if that will not end it.

The abort names the transaction by its ``after_revision``. So it changes nothing if the real end has
arrived meanwhile, and never ends the producer's next transaction.
"""

from itertools import islice
from typing import Final

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.scheduler import Work, defer_if_long
from quorumlog._shared.tables.server import TableServer
from quorumlog.errors import InvariantViolation, QuorumlogError
from quorumlog.protocol.names import GROUP_TABLE, KAFKA_TRANSACTIONS, SHARED_GROUPS
from quorumlog.protocol.topic_id import TopicId
from quorumlog.protocol.transaction_keys import Ending
from quorumlog.server.admin.metadata_commands import apply_command
from quorumlog.server.broker.roles.writes import WriteBroker
from quorumlog.server.broker.tables import NodeTables
from quorumlog.server.groups.stores.store import GroupRows, scopes_of
from quorumlog.server.metadata.commands import BARRIER
from quorumlog.server.transactions.coordinator import Held
from quorumlog.server.transactions.node import NodeTransactions
from quorumlog.server.transactions.pending_offsets import transactions_in
from quorumlog.types import RaftGroupId

_log = get_logger(__name__)

_PER_QUESTION: Final = 100
_LOGGED_CHARACTERS: Final = 300


class Sweeper:
    """The sweeps of one node."""

    def __init__(
        self, broker: WriteBroker, tables: NodeTables, transactions: NodeTransactions
    ) -> None:
        self._broker = broker
        self._tables = tables
        self._transactions = transactions
        self._seen: dict[Held, int] = {}
        """The transactions of the last sweep, each with its epoch. A group needs none."""

    async def sweep(self) -> None:
        """Look once. If that fails, the next sweep finds the same transactions."""
        before, self._seen = self._seen, await self._held()
        old = (held for held in self._seen if held in before)
        try:
            while some := list(islice(old, _PER_QUESTION)):
                for held in await self._unknown_among(some):
                    await self._abort(held)
        except InvariantViolation:
            raise
        except QuorumlogError as error:
            _log.warning("kafka_transaction_delayed", table=KAFKA_TRANSACTIONS, error=str(error))

    async def _held(self) -> dict[Held, int]:
        found = {
            Held(partition, opened.producer_id, opened.after_revision): opened.epoch
            for partition, transactions in self._broker.open_transactions().items()
            for opened in transactions
        }
        for raft_group, name in self._tables.names().items():
            server = self._tables.server_of(raft_group)
            if server is None or not server.replica.term:
                continue
            if name == SHARED_GROUPS:
                found |= await self._held_in_shared(server)
            elif name.startswith(GROUP_TABLE):
                for transaction in transactions_in(GroupRows(server.replica.state)):
                    found[Held(name.removeprefix(GROUP_TABLE), *transaction)] = 0
        return found

    async def _held_in_shared(self, server: TableServer) -> dict[Held, int]:
        """Few groups have pending offsets, so this decodes only their ids."""
        shared, state = self._tables.shared(server), server.replica.state
        found = {}
        for scope in scopes_of(state):
            for transaction in transactions_in(GroupRows(state, scope)):
                group = shared.name_at(scope)
                if group is not None:
                    found[Held(group, *transaction)] = 0
            await defer_if_long(Work.MAINTENANCE)
        return found

    async def _unknown_among(self, transactions: list[Held]) -> list[Held]:
        table = self._table()
        unknown = transactions
        if table is not None:
            owners = await self._transactions.find(transactions, table)
            unknown = [held for held, owner in zip(transactions, owners, strict=True) if not owner]
        if not unknown:
            return []
        # They may be in a table that this node does not know yet.
        await apply_command(self._broker, BARRIER)
        if self._table() != table:
            return []
        # The coordinator has also forgotten those whose ends have arrived since the sweep began.
        still_held = await self._held()
        return [held for held in unknown if held in still_held]

    def _table(self) -> TopicId | None:
        metadata = self._broker.metadata
        name = KAFKA_TRANSACTIONS
        exists = metadata.has_topic(name) and metadata.topic(name).config.table
        return metadata.topic_id(name) if exists else None

    async def _abort(self, held: Held) -> None:
        abort = Ending(
            transactional_id="",
            producer_id=held.producer_id,
            epoch=self._seen[held],
            is_commit=False,
            after_revision=held.after_revision,
            revision=held.after_revision + 1,
            partitions=[],
            groups=[],
        )
        await self._transactions.ends.send(held.target, [abort])
        _log.warning(
            "kafka_transaction_lost",
            producer_id=held.producer_id,
            target=self._name_of(held)[:_LOGGED_CHARACTERS],
        )

    def _name_of(self, held: Held) -> str:
        if isinstance(held.target, str):
            return f"group {held.target}"
        metadata = self._broker.metadata
        partition = metadata.group(RaftGroupId(held.target))
        if partition is None:
            return "a deleted topic"
        return f"{metadata.topic_of(partition.group).name}/{partition.partition}"
