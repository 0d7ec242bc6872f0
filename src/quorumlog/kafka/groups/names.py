"""Translates for Kafka's consumer groups: a group id into the name of the table that stores the
group, and our errors into the codes that Kafka has for groups."""

from quorumlog import errors
from quorumlog.client.groups.joining import MAX_NAME_CHARACTERS
from quorumlog.errors import QuorumlogError
from quorumlog.kafka.errors import Refusal
from quorumlog.kafka.wire.codes import Code
from quorumlog.protocol.names import GROUP_TABLE, check_name


def table_of(group: str) -> str:
    """Return the name of a group's table. A group id is not escaped, so rules and operators use the
    same name as the client."""
    try:
        check_name("group", group, MAX_NAME_CHARACTERS)
    except errors.InvalidArgument as error:
        raise Refusal(Code.INVALID_GROUP_ID, str(error)) from error
    return GROUP_TABLE + group


def group_code(error: QuorumlogError) -> Code:
    """Return the code for an error of a request about a group.

    Any other error becomes NOT_COORDINATOR, after which a client asks for the coordinator and
    repeats its request.
    """
    if isinstance(error, Refusal):
        return error.code
    if isinstance(error, errors.PermissionDenied):
        return Code.GROUP_AUTHORIZATION_FAILED
    if isinstance(error, errors.QuotaExceeded):
        return Code.POLICY_VIOLATION
    if isinstance(error, errors.TableFull):
        return Code.INVALID_COMMIT_OFFSET_SIZE
    if isinstance(error, errors.InvalidArgument):
        return Code.INVALID_REQUEST
    return Code.NOT_COORDINATOR
