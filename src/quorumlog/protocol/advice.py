"""Advice in errors that users of a cluster and users of ``file:`` or ``memory:`` both get.

All of them run the same node, so word a message to be right for all. Advice that needs a cluster
stands in a sentence that begins with "In a cluster". Where that is not enough,
:func:`advise_locally` chooses by the type of the error. ``tests/protocol/test_wording.py`` finds
the messages that would confuse a user without a cluster.
"""

from typing import Final, TypeVar

from quorumlog.errors import (
    KeyMissing,
    NotLeader,
    PermissionDenied,
    QuorumlogError,
    Unavailable,
    WrongKey,
)
from quorumlog.protocol.wire_errors import SHUTTING_DOWN

Error = TypeVar("Error", bound=QuorumlogError)

SLOW_COMMIT: Final = (
    "check for a slow or full disk. In a cluster, check that a majority of the partition's "
    "replicas is up"
)
"""The advice when a write is not committed in time."""

INDEX_IS_BUILT: Final = "the key index of this partition is being built"

_KEEP_THE_INDEX: Final = (
    ". Try again, or raise request_timeout_s. A read-only client builds it at each opening, so "
    "read a key once without mode=ro, which stores the index"
)
_NAME_THE_KEY_FILE: Final = ". To name that file, set keys in the quorumlog.toml of the directory"

_ACTIONS: Final = {
    "append events": ("AppendKeyed AppendKeyedStream AppendKeyedGroup AppendKeyedGroupStream"),
    "delete events": "TruncateKey",
    "produce records": "InitProducer Produce ProduceAt ProduceStream",
    "delete records": "DeleteBefore Scavenge GetScavengeProgress",
    "fence a partition": "Fence",
    "change a checkpoint": "SetCheckpoint SetFencedCheckpoint ForgetCheckpoint",
    "create a topic, event store, table, group or queue": "CreateTopic CreateSharedGroup",
    "delete a topic, event store, table, group or queue": (
        "DeleteTopic PurgeTopic DeleteSharedGroup"
    ),
    "change a topic": "AlterTopic UndeleteTopic",
    "change a table, lock, group or queue": "Write WriteStream AlterQueue",
    "take messages from a queue": "Receive Settle",
    "restore a topic": "StageTopic WriteLog ActivateTopic",
}
"""What a program does, and the methods that a client calls for it. The others are for operators."""


def read_only_refusal(method: str) -> PermissionDenied:
    """Return the error for a read-only client that has called ``method``, a path like
    ``/package.Service/Name``."""
    name = method.rpartition("/")[2]
    actions = (action for action, names in _ACTIONS.items() if name in names.split())
    return PermissionDenied(
        f"this client is read-only, so it cannot {next(actions, 'administer the store')}: connect "
        "without mode=ro, as a user who can write to the directory and its files. A backup can "
        "only be read: run `quorumlog restore BACKUP DIR`, and connect to DIR"
    )


def advise_locally(error: Error) -> Error:
    """Adapt the message of ``error`` to ``file:`` and ``memory:``, and return the error. It can be
    called again."""
    message = str(error)
    if isinstance(error, NotLeader):
        # The only node leads every partition that it has opened.
        message = "the partition is not open"
    elif isinstance(error, Unavailable) and message == SHUTTING_DOWN:
        message = "the store is shutting down"
    elif message.startswith(INDEX_IS_BUILT) and message.endswith("batches are done"):
        message += _KEEP_THE_INDEX
    elif isinstance(error, KeyMissing | WrongKey):
        message = message.removesuffix(_NAME_THE_KEY_FILE) + _NAME_THE_KEY_FILE
    error.args = (message,)
    return error


# What the loss guard of a topic protects against. Each follows "a recovery may have lost".
LOST_FENCE: Final = "a newer fencing token: stop the writers that were fenced"
LOST_LOCKS: Final = "locks that are still in use: stop their holders or wait for their time to live"
LOST_COMMITS: Final = (
    "commits whose outputs remain and would be written twice: reset the group or the program to "
    "match its outputs"
)
LOST_OUTPUTS: Final = (
    "outputs of committed transactions: resend them with a plain producer or reset the group that "
    "wrote them"
)
LOST_ENDS: Final = "commits that have reached only some partitions: resend their missing records"
