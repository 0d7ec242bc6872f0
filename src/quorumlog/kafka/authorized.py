"""The operations that a caller may do, as the bits by which Kafka's responses list them.

Metadata, DescribeCluster and DescribeGroups include them on request, and consoles use them to hide
what a user cannot do. Each function maps Kafka's operations to the permissions that they need here.
Nothing is enforced here: each request checks its own permissions.

A ``Need`` is one permission, as ``(operation, kind, name)``. The kind ``STORED`` means the topic or
table with that name, and ``SOME_TOPIC`` means at least one topic.
"""

from enum import IntEnum

from quorumlog.broker.access.call_rules import SOME_TOPIC, STORED, Need
from quorumlog.kafka.call import Call
from quorumlog.permissions.rules import CLUSTER, CREATE, DESCRIBE, GROUP, MANAGE, READ, WRITE


class _Operation(IntEnum):
    """An operation of Kafka's access control. Its number is that of its bit."""

    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12


def on_topic(call: Call, name: str) -> int:
    describes = (DESCRIBE, STORED, name)
    manages = (MANAGE, STORED, name)
    needs = {
        _Operation.READ: [(READ, STORED, name)],
        _Operation.WRITE: [(WRITE, STORED, name)],
        _Operation.CREATE: [(CREATE, STORED, name)],
        _Operation.DELETE: [manages],
        _Operation.ALTER: [manages],
        _Operation.DESCRIBE: [describes],
        _Operation.DESCRIBE_CONFIGS: [describes],
        _Operation.ALTER_CONFIGS: [manages],
    }
    return _allowed(call, needs)


def on_group(call: Call, name: str) -> int:
    reads = (READ, GROUP, name)
    writes = (WRITE, GROUP, name)
    needs = {
        _Operation.READ: [reads, writes],  # Kafka's word for consuming in a group
        _Operation.DELETE: [(MANAGE, GROUP, name)],
        _Operation.DESCRIBE: [reads],
    }
    return _allowed(call, needs)


def on_cluster(call: Call) -> int:
    describes = (DESCRIBE, CLUSTER, "")
    needs = {
        _Operation.DESCRIBE: [describes],
        _Operation.DESCRIBE_CONFIGS: [describes],
        _Operation.IDEMPOTENT_WRITE: [(WRITE, SOME_TOPIC, "")],
    }
    return _allowed(call, needs)


def _allowed(call: Call, needs: dict[_Operation, list[Need]]) -> int:
    """Return the bits of the operations for which the caller has all ``needs``."""
    return sum(
        1 << operation for operation in needs if all(map(call.checked.allows, needs[operation]))
    )
