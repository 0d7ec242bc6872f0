"""What a consumer of a group writes together with its positions."""

from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any, Self

from quorumlog.client.groups.member import Member
from quorumlog.client.groups.models import TopicPartition
from quorumlog.coordination.transactions import AnyTable, W
from quorumlog.errors import AssignmentLost, InvalidArgument
from quorumlog.tracing import hooks


class Outputs:
    """Collects records and keys. Nothing is sent before the commit, so nothing is open in the
    cluster. The methods are those of a table's transaction."""

    def __init__(self, member: Member[Any]) -> None:
        """Use ``consumer.transaction``."""
        if member.options.auto_commit_s is not None and member.work is None:
            raise InvalidArgument(
                "a consumer with transactions must have auto_commit_s=None: an automatic commit "
                "would skip records whose outputs are not written"
            )
        self._member = member
        self._work = member.work
        self._generation = member.transaction_generation
        self._transaction = member.table.transaction()._untraced()
        self._outgoing = hooks.tracer.outgoing()
        self._is_done = False
        self.is_committed = False

    def append(
        self,
        topic: str,
        value: bytes | None,
        *,
        key: bytes | str | None = None,
        headers: Mapping[str, bytes | str] | None = None,
        partition: int | None = None,
        timestamp: datetime | int | None = None,
    ) -> Self:
        """Append a record to a topic.

        Args:
            partition: None: the partition of ``key``. All records without a key go to one.
            timestamp: the time of the event, as in ``Producer.send``.
        """
        headers = self._outgoing.create(topic, headers)
        self._transaction.append(
            topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp
        )
        return self

    def put_in(self, table: AnyTable[W], key: str, value: W, *, ttl_s: float | None = None) -> Self:
        """Set ``key`` in a table."""
        self._transaction.put_in(table, key, value, ttl_s=ttl_s)
        return self

    def delete_in(self, table: AnyTable[Any], key: str) -> Self:
        """Delete ``key`` from a table, if it exists."""
        self._transaction.delete_in(table, key)
        return self

    async def _commit(self) -> dict[TopicPartition, int]:
        if self._is_done:
            raise InvalidArgument("this transaction has ended: begin a new one")
        self._is_done, member = True, self._member
        member.note_transaction_ended()
        with self._outgoing.send():
            if self._work is not None:
                await self._work.runner.finish_current()
            elif self._generation != member.generation:
                # Some outputs may be those of records that will be delivered again.
                member.rewind()
                raise AssignmentLost(member.group)
            positions = await member.commit(self._transaction)
        self.is_committed = True
        return positions

    async def _abort(self) -> None:
        if not self._is_done:
            self._member.note_transaction_ended()
            self._is_done = True
            if self._work is None:  # otherwise the outcome of the handler decides
                self._member.rewind()

    async def _end(self, error: type[BaseException] | None) -> None:
        """At the end of a block. After a lost assignment, the inputs are delivered again."""
        if error is not None:
            await self._abort()
        elif not self._is_done:
            with suppress(AssignmentLost):
                await self._commit()
