"""Names the commands of a partition for ``quorumlog log dump``."""

from typing import Any

from quorumlog.errors import ProtocolError
from quorumlog.log.format.transaction_end import TransactionEnd, is_transaction_end
from quorumlog.server.partition.start_command import StartCommand
from quorumlog.server.partition.transaction_state import TransactionState
from quorumlog.types import Buffer


def fields_of_command(body: Buffer) -> dict[str, Any] | None:
    """The name and the main fields of an end of a transaction, or of a start command. None: it is
    another command, such as one of the metadata or of a table."""
    try:
        if is_transaction_end(body):
            return _fields_of_end(TransactionEnd.decode(body))
        return _fields_of_start(StartCommand.decode(body))
    except ProtocolError:
        return None


def _fields_of_end(end: TransactionEnd) -> dict[str, Any]:
    return {
        "name": "transaction-end",
        "outcome": end.outcome.name.lower(),
        "producer_id": end.producer_id,
        "producer_epoch": end.epoch,
        "first_offset": end.first_offset,
        "revision": end.revision,
    }


def _fields_of_start(command: StartCommand) -> dict[str, Any]:
    fields: dict[str, Any] = {"name": "start", "start_offset": command.start_offset}
    if command.transactions:
        state = TransactionState.decode(command.transactions)
        fields["open_transactions"] = len(state.open)
        fields["aborted_transactions"] = len(state.aborted)
    return fields
