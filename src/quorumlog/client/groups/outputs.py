"""What a consumer of a group writes together with its positions."""

from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any, NoReturn, Self

from quorumlog._shared.handlers.outputs import current_outputs
from quorumlog.client.consuming.consumed import Finished
from quorumlog.client.groups.inputs import Inputs, inputs_of
from quorumlog.client.groups.member import Member
from quorumlog.client.groups.models import TopicPartition
from quorumlog.client.models import ConsumedRecord
from quorumlog.coordination.transactions import AnyTable, AsyncTransaction, W
from quorumlog.errors import AssignmentLost, InvalidArgument
from quorumlog.tracing import hooks

if TYPE_CHECKING:
    from quorumlog._shared.handlers.source import SourceScheduler

_RecordId = tuple[str, int, int]


class Outputs:
    """Collects records and keys. Nothing is sent before the commit, so nothing is open in the
    cluster. The methods are those of a table's transaction."""

    def __init__(self, member: Member[Any], records: Finished | None) -> None:
        """Use ``consumer.transaction``."""
        if member.options.auto_commit_s is not None and member.work is None:
            raise InvalidArgument(
                "a consumer with transactions must have auto_commit_s=None: an automatic commit "
                "would skip records whose outputs are not written"
            )
        self._member = member
        self._inputs = None if records is None else inputs_of(records)
        self._in_work: _InWork | None = None
        self._generation = member.transaction_generation
        self._transaction = member.table.transaction()._untraced()
        self._outgoing = hooks.tracer.outgoing()
        self._is_done = False
        self.is_committed = False
        if member.work is not None:
            self._in_work = _InWork(member, member.work.scheduler, self._inputs)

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
            timestamp: the time of the event, as in ``AsyncProducer.send``.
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
            if self._in_work is not None:
                positions = await self._in_work.commit(self._transaction)
            elif self._generation == member.generation:
                positions = await member.commit(self._transaction, self._inputs)
            else:
                # Some outputs may be those of records that will be delivered again.
                member.rewind()
                raise AssignmentLost(member.group)
        self.is_committed = True
        return positions

    async def _abort(self, cause: BaseException | None = None) -> None:
        if not self._is_done:
            self._member.note_transaction_ended()
            self._is_done = True
            if self._in_work is None:
                self._member.rewind()
            else:
                self._in_work.abort(cause)

    async def _end(self, kind: type[BaseException] | None, error: BaseException | None) -> None:
        """At the end of a block. After a lost assignment, the inputs are delivered again."""
        if kind is not None:
            await self._abort(error)
        elif not self._is_done:
            with suppress(AssignmentLost):
                await self._commit()


class _InWork:
    """A transaction of a handler. From its beginning until its records are committed, the call of
    the handler fails even if that returns."""

    def __init__(
        self, member: Member[Any], scheduler: "SourceScheduler", inputs: Inputs | None
    ) -> None:
        """Call this in the context of the handler."""
        self._member = member
        self._scheduler = scheduler
        self._ids: frozenset[_RecordId] | None = None
        if inputs is not None:
            self._ids = frozenset(
                (*place, offset) for place in inputs for span in inputs[place] for offset in span
            )
        outputs = current_outputs.get()
        self._uncommitted = {} if outputs is None else outputs.uncommitted
        self._uncommitted[self._ids] = None

    async def commit(self, transaction: AsyncTransaction[bytes]) -> dict[TopicPartition, int]:
        rest = self._rest()
        count = len(rest) if self._ids is None else len(self._ids)
        if self._ids is not None and self._ids != set(map(_id_of, rest[:count])):
            if len(self._uncommitted) > 1:  # the call fails with the error of an earlier one
                raise AssignmentLost(self._member.group)
            self._refuse(
                "a transaction of a handler must be for the first records of its call that are "
                "not committed: pass those that need no outputs to `transaction` too"
            )
        try:
            await self._scheduler.finish_current(count)
            positions = await self._member.commit(transaction)
        except AssignmentLost:
            self._uncommitted.clear()  # the records come again, and use no attempt
            raise
        except Exception as error:
            self._uncommitted[self._ids] = error
            raise
        if count == len(rest):
            self._uncommitted.clear()
        else:
            self._uncommitted.pop(self._ids, None)
        return positions

    def abort(self, cause: BaseException | None) -> None:
        if cause is None or isinstance(cause, Exception):
            self._uncommitted[self._ids] = cause
            with suppress(AssignmentLost):
                self._rest()

    def _rest(self) -> list[ConsumedRecord[Any]]:
        """The records of the handler's call that no transaction has committed. Raises
        InvalidArgument if this one is for any of the others."""
        records, committed_count = self._scheduler.current_input()
        done, rest = records[:committed_count], records[committed_count:]
        repeated = [it for it in done if self._ids is None or _id_of(it) in self._ids]
        if not repeated:
            return rest
        # They have further outputs, so their commit was too early. The last commit takes it back.
        firsts = {(it.topic, it.partition): it for it in reversed(repeated) if not it.is_redriven}
        for place, first in firsts.items():
            if (owned := self._member.owned(TopicPartition(*place))) is not None:
                self._member.continue_at(owned, first.offset)
        self._refuse(
            "the handler has begun a second transaction for records that its first one has "
            "committed, so they will be delivered again: write all their outputs in one, or in a "
            "batch name the record of each, as in `consumer.transaction(record)`"
        )

    def _refuse(self, message: str) -> NoReturn:
        error = InvalidArgument(message)
        self._scheduler.refuse_transaction(error)
        raise error


def _id_of(record: ConsumedRecord[Any]) -> _RecordId:
    return record.topic, record.partition, record.offset
