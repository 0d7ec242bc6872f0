"""Transactions for programs without asyncio."""

from quorumlog.background_loop import BackgroundLoop
from quorumlog.coordination.arguments import Values
from quorumlog.coordination.models import Committed, V
from quorumlog.coordination.ports import TablePort
from quorumlog.coordination.transactions import TransactionBuilder


class Transaction(TransactionBuilder[V]):
    """A transaction of :meth:`Table.transaction`. Nothing happens before ``commit``."""

    def __init__(
        self,
        port: TablePort,
        values: Values[V],
        fencing_token: int | None,
        background: BackgroundLoop,
    ) -> None:
        """Use ``table.transaction``."""
        super().__init__(port, values, fencing_token)
        self._background = background

    def commit(self) -> Committed:
        """Check all conditions, and then carry out all writes, or none.

        Returns when the writes can be read in all tables and topics.

        Raises:
            ComparisonFailed: lists all comparisons that are not met. Nothing was changed.
            LockLost, LeaseEnded, StaleFencingToken, TableFull, UnknownTopic, InvalidArgument:
                nothing was changed.
            OutcomeUnknown: no answer within the time limit. Call ``commit`` again to find out: the
                transaction takes effect once.
        """
        return self._background.run(self._commit())
