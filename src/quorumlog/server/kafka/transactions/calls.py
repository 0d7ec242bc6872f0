"""The steps that Kafka's requests about transactions share, and the codes of their errors.

A refusal of the coordinator has another code in each kind of request, and in old versions of it.
A handler says by :class:`Codes` which ones its client knows.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from quorumlog._base.quoting import command_line
from quorumlog._shared.permissions.rules import TRANSACTIONAL_ID
from quorumlog.errors import InvariantViolation, PermissionDenied, QuorumlogError
from quorumlog.protocol.names import KAFKA_TRANSACTIONS
from quorumlog.server.kafka.call import Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.lookups import READ_LIMIT_S, reading_within
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.metadata.proposer import wait_for_metadata
from quorumlog.server.transactions.limits import MAX_ID_BYTES
from quorumlog.server.transactions.rules import Cause, TransactionRefused


class Codes(NamedTuple):
    """The codes that differ between requests. The defaults are for those to the coordinator.

    Attributes:
        unavailable: the coordinator has not answered, and the client has to try again.
    """

    fenced: Code = Code.PRODUCER_FENCED
    not_added: Code = Code.INVALID_TXN_STATE
    busy: Code = Code.CONCURRENT_TRANSACTIONS
    unavailable: Code = Code.NOT_COORDINATOR

    def refusal_for(self, error: QuorumlogError) -> Refusal:
        """Give an error of the coordinator, or of the way to it, its code."""
        if not isinstance(error, TransactionRefused):
            return Refusal(self.unavailable, f"the coordinator of transactions fails: {error}")
        by_cause = {
            Cause.UNKNOWN_PRODUCER: Code.INVALID_PRODUCER_ID_MAPPING,
            Cause.FENCED: self.fenced,
            Cause.WRONG_STATE: Code.INVALID_TXN_STATE,
            Cause.NOT_ADDED: self.not_added,
            Cause.LIMIT: Code.POLICY_VIOLATION,
            Cause.BUSY: self.busy,
        }
        return Refusal(by_cause[error.cause], str(error))

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Raise the errors of the block as :meth:`refusal_for` returns them."""
        try:
            yield
        except InvariantViolation:
            raise
        except QuorumlogError as error:
            raise self.refusal_for(error) from error


def at_coordinator(call: Call, *, knows_fenced_from: int) -> Codes:
    """The codes of a request to the coordinator, which has PRODUCER_FENCED from this version on."""
    is_old = call.version < knows_fenced_from
    return Codes(fenced=Code.INVALID_PRODUCER_EPOCH) if is_old else Codes()


def code_at_coordinator(error: QuorumlogError) -> Code:
    """After NOT_COORDINATOR, a client asks for the coordinator and repeats its request."""
    return error.code if isinstance(error, Refusal) else Code.NOT_COORDINATOR


def check_id(call: Call, operation: str, transactional_id: str) -> None:
    """Raise Refusal unless the id is valid, and the caller may do ``operation`` on it."""
    try:
        call.check((operation, TRANSACTIONAL_ID, transactional_id))
    except PermissionDenied as error:
        raise Refusal(Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, str(error)) from error
    size_bytes = len(transactional_id.encode())
    if not 0 < size_bytes <= MAX_ID_BYTES:
        raise Refusal(
            Code.INVALID_REQUEST,
            f"transactional.id must have 1 to {MAX_ID_BYTES} bytes, not {size_bytes}",
        )


async def create_table_if_missing(call: Call) -> None:
    """Return when this node knows the table of transactional ids. All principals share it, so the
    node creates it, and it counts for no quota."""
    metadata = call.node.broker.metadata
    name = KAFKA_TRANSACTIONS
    if not metadata.has_topic(name):
        async with reading_within():
            await call.node.groups.client._groups.port(name).open(is_cached=False)
        await wait_for_metadata(metadata, lambda: metadata.has_topic(name), READ_LIMIT_S)
    if not metadata.topic(name).config.table:
        command = command_line("quorumlog topic delete {}", name)
        raise Refusal(
            Code.INVALID_REQUEST,
            f"transactions need a table with the name of topic {name!r}: copy its records, and "
            f"delete it with `{command}`",
        )
