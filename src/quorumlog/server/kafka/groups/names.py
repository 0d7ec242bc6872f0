"""Translates for Kafka's consumer groups: a group id into the name of the table that stores the
group, and our errors into the codes that Kafka has for groups."""

from quorumlog import errors
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import QuorumlogError
from quorumlog.protocol.group_keys import SHARED_ID
from quorumlog.protocol.names import (
    GROUP_TABLE,
    SHARED_GROUP,
    SHARED_GROUPS,
    can_have_table,
)
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.metadata.state import MetadataState


def table_of(metadata: MetadataState, group: str) -> str:
    """Return the name of the table in which to look for a group, as far as this node knows.

    That is its own table if it has one, and otherwise its part of the shared table. A group id is
    not escaped, so rules and operators use the same name as the client.
    """
    if can_have_table(group):
        own = GROUP_TABLE + group
        if metadata.has_topic(own) or not metadata.has_topic(SHARED_GROUPS):
            return own
    return SHARED_GROUP + group


def is_shared(table: str) -> bool:
    return table.startswith(SHARED_GROUP)


def group_in(table: str) -> str:
    """The reverse of :func:`table_of`."""
    return table.removeprefix(SHARED_GROUP if is_shared(table) else GROUP_TABLE)


async def is_missing(table: AsyncTable[bytes]) -> bool:
    """Whether ``table`` is that of a group which the shared table does not have. The topic of any
    other table exists only together with its group."""
    return is_shared(table.name) and await table.get(SHARED_ID) is None


def missing_group() -> Refusal:
    return Refusal(Code.GROUP_ID_NOT_FOUND, "the group does not exist")


def group_code(error: QuorumlogError) -> Code:
    """Return the code for an error of a request about a group.

    Any other error becomes NOT_COORDINATOR, after which a client asks for the coordinator and
    repeats its request.
    """
    if isinstance(error, Refusal):
        return error.code
    if isinstance(error, errors.PermissionDenied):
        return Code.GROUP_AUTHORIZATION_FAILED
    if isinstance(error, errors.QuotaExceeded | errors.UnreviewedLoss):
        return Code.POLICY_VIOLATION
    if isinstance(error, errors.TableFull):
        return Code.INVALID_COMMIT_OFFSET_SIZE
    if isinstance(error, errors.InvalidArgument):
        return Code.INVALID_REQUEST
    return Code.NOT_COORDINATOR
