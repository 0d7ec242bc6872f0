"""Shows the open transactions of Kafka that hold readers back, in the responses of ``Admin``.

The leaders of the partitions report them (``status/reports/held_back.py``), but know only the
numbers of their producers. So the node that serves the call asks the coordinator for the
transactional ids, and shows those that the caller may describe. For that reason, this problem is
not found in each node's metrics as the others are.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import islice
from typing import Final

from quorumlog._base.quoting import command_line, shell_word
from quorumlog._shared.permissions.rules import DESCRIBE, TRANSACTIONAL_ID
from quorumlog.errors import PermissionDenied, QuorumlogError
from quorumlog.protocol._pb import quorumlog_pb2 as pb
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.server.access.callers import Caller
from quorumlog.server.access.gate import Gate
from quorumlog.server.access.needs import check_need
from quorumlog.server.metadata.state import MetadataState
from quorumlog.server.status.reports.held_back import HeldBack
from quorumlog.server.transactions.coordinator import Held
from quorumlog.server.transactions.node import NodeTransactions

PROBLEM: Final = "TransactionOpenTooLong"
SEVERITY: Final = "warning"
MAX_OPEN_S: Final = 900
"""A transaction that is open for longer is a problem. With its default settings, Kafka allows none
to last longer, and jobs that commit at each checkpoint need some minutes."""

_MAX_PROBLEMS: Final = 5
_MAX_NAMED_PARTITIONS: Final = 1000
"""An id can have 1,000 bytes, so a description has those of only this number of partitions."""
_MAX_ASKED: Final = 100
"""The transactions in the one question to the coordinator."""
_TIMEOUT_S: Final = 0.4
"""The reports of the nodes may have taken 2 s, and a client asks another node after 2.5 s."""


class OpenTransactions:
    """The open transactions as one caller may see them. Each ``held_back`` has the oldest first."""

    def __init__(self, transactions: NodeTransactions, gate: Gate, caller: Caller) -> None:
        self._transactions = transactions
        self._gate = gate
        self._caller = caller

    async def fill(self, topic: pb.Topic, held_back: Sequence[HeldBack]) -> None:
        """Add its oldest open transaction to each partition of ``topic`` that has one."""
        ids = await self._ids_of(held_back[:_MAX_NAMED_PARTITIONS])
        partitions = {partition.group: partition for partition in topic.partitions}
        for held in held_back:
            shown = partitions[held.group].open_transaction
            shown.began_ms = held.began_ms
            shown.waiting_records = held.waiting_records
            shown.transactional_id = ids.get(held, "")

    async def problems(
        self, metadata: MetadataState, held_back: Sequence[HeldBack], now_ms: int
    ) -> list[pb.Problem]:
        """Return a problem for each of the first few topics with a transaction that is too old."""
        by_topic: dict[str, list[HeldBack]] = {}
        for held in held_back:
            is_too_old = now_ms - held.began_ms > 1000 * MAX_OPEN_S
            if is_too_old and metadata.group(held.group) is not None:
                by_topic.setdefault(metadata.topic_of(held.group).name, []).append(held)
        # The metadata may change during the question to the coordinator.
        named = dict(islice(by_topic.items(), _MAX_PROBLEMS))
        messages = {topic: _message(metadata, topic, named[topic]) for topic in named}
        ids = await self._ids_of([partitions[0] for partitions in named.values()])
        problems = [
            _problem(messages[topic], _action(ids.get(partitions[0], "")), topic)
            for topic, partitions in named.items()
        ]
        if len(by_topic) > len(named):
            message = f"open transactions hold back the readers of {len(by_topic):,} topics in all"
            problems.append(_problem(message, "Solve the others first, or see the metrics."))
        return problems

    async def _ids_of(self, held_back: Sequence[HeldBack]) -> dict[HeldBack, str]:
        """Return the transactional ids that the caller may describe. Without an answer of the
        coordinator, there are none: the rest of the report is needed most when that is down."""
        # A transaction is often the oldest in many partitions, and is asked for only once.
        asked: dict[tuple[int, int], Held] = {}
        for held in held_back:
            if len(asked) < _MAX_ASKED:
                question = Held(held.group, held.producer_id, held.after_revision)
                asked.setdefault(_transaction_of(held), question)
        if not asked:
            return {}
        visible: dict[tuple[int, int], str] = {}
        with suppress(QuorumlogError, TimeoutError):
            async with asyncio.timeout(_TIMEOUT_S):
                found = await self._transactions.find(list(asked.values()))
            for transaction, transactional_id in zip(asked, found, strict=True):
                if transactional_id and self._may_describe(transactional_id):
                    visible[transaction] = transactional_id
        return {held: visible.get(_transaction_of(held), "") for held in held_back}

    def _may_describe(self, transactional_id: str) -> bool:
        """Raises Unavailable while this node may have outdated rules."""
        self._gate.check_caught_up()
        principal = self._gate.principal_of(self._caller)
        if not principal:
            return True
        try:
            need = (DESCRIBE, TRANSACTIONAL_ID, transactional_id)
            check_need(self._gate.metadata, principal, need)
        except PermissionDenied:
            return False
        return True


def _transaction_of(held: HeldBack) -> tuple[int, int]:
    """Return what identifies a transaction in all its partitions."""
    return held.producer_id, held.after_revision


def _problem(message: str, action: str, topic: str = "") -> pb.Problem:
    return pb.Problem(name=PROBLEM, severity=SEVERITY, message=message, action=action, topic=topic)


def _message(metadata: MetadataState, topic: str, held_back: Sequence[HeldBack]) -> str:
    oldest = held_back[0]
    numbers = {each.group: each.partition for each in metadata.topic(topic).partitions}
    since = datetime.fromtimestamp(oldest.began_ms // 1000, UTC).isoformat()
    count = oldest.waiting_records
    records = "1 record" if count == 1 else f"{count:,} records"
    message = (
        f"a transaction that is open since {since} holds back {records} in "
        f"{topic}/{numbers[oldest.group]}"
    )
    if len(held_back) > 1:
        message += f"; readers wait in {len(held_back):,} partitions of the topic"
    return message


def _action(transactional_id: str) -> str:
    if not transactional_id:
        return (
            "Check its producer. To see its transactional id and how to abort it, you need the "
            f"permission describe on that id, and the table {KAFKA_TRANSACTIONS} needs a leader."
        )
    abort = command_line("quorumlog transaction abort {}", transactional_id)
    return (
        f"Check the producer with the transactional id {shell_word(transactional_id)}. If it will "
        f"never commit, discard the transaction's records with `{abort}`."
    )
