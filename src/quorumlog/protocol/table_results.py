"""What the result of a command says about earlier attempts of the same command."""

from quorumlog.errors import OutcomeUnknown
from quorumlog.protocol._pb import table_pb2 as pb


def is_refusal(command: pb.Command, result: pb.Result) -> bool:
    """Whether the result says that the command has changed nothing, which a delayed attempt could
    still do. That includes a busy lock, and the deletion of a missing key.

    Commands without a request id are those that do no harm if they are repeated.
    """
    is_unknown = result.error.reason == OutcomeUnknown.reason
    return bool(command.request_id) and not result.revision and not is_unknown
