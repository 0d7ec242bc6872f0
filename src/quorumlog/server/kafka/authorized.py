"""The operations that a caller may do, as the bits by which Kafka's responses list them.

Metadata, DescribeCluster and DescribeGroups include them on request, and consoles use them to hide
what a user cannot do. Each function maps Kafka's operations to the permissions that they need here.
Nothing is enforced here: each request checks its own permissions.

A ``Need`` is one permission, as ``(operation, kind, name)``. The kind ``STORED`` means the topic or
table with that name, and ``SOME_TOPIC`` means at least one topic.
"""

from quorumlog._shared.permissions.rules import (
    ALTER,
    ALTER_CONFIGS,
    CLUSTER,
    CREATE,
    DELETE,
    DESCRIBE,
    GRANT,
    GROUP,
    MANAGE,
    READ,
    TOPIC,
    WILDCARD,
    WRITE,
)
from quorumlog.server.access.call_rules import SOME_TOPIC, STORED, Need
from quorumlog.server.kafka.acls import Operation
from quorumlog.server.kafka.call import Call


def on_topic(call: Call, name: str) -> int:
    describes = (DESCRIBE, STORED, name)
    needs = {
        Operation.READ: [(READ, STORED, name)],
        Operation.WRITE: [(WRITE, STORED, name)],
        Operation.CREATE: [(CREATE, STORED, name)],
        Operation.DELETE: [(DELETE, STORED, name)],
        Operation.ALTER: [(ALTER, STORED, name)],
        Operation.DESCRIBE: [describes],
        Operation.DESCRIBE_CONFIGS: [describes],
        Operation.ALTER_CONFIGS: [(ALTER_CONFIGS, STORED, name)],
    }
    return _allowed(call, needs)


def on_group(call: Call, name: str) -> int:
    reads = (READ, GROUP, name)
    writes = (WRITE, GROUP, name)
    needs = {
        Operation.READ: [reads, writes],  # Kafka's word for consuming in a group
        Operation.DELETE: [(MANAGE, GROUP, name)],
        Operation.DESCRIBE: [reads],
    }
    return _allowed(call, needs)


def on_cluster(call: Call) -> int:
    """As in Kafka, a caller that may not describe the cluster gets no operation."""
    describes = (DESCRIBE, CLUSTER, "")
    if not call.checked.allows(describes):
        return 0
    needs = {
        Operation.CREATE: [(CREATE, TOPIC, WILDCARD)],
        Operation.ALTER: [(GRANT, CLUSTER, "")],  # consoles then offer to change ACLs
        Operation.DESCRIBE: [describes],
        Operation.CLUSTER_ACTION: [(MANAGE, CLUSTER, "")],
        Operation.DESCRIBE_CONFIGS: [describes],
        Operation.ALTER_CONFIGS: [(ALTER_CONFIGS, CLUSTER, "")],
        Operation.IDEMPOTENT_WRITE: [(WRITE, SOME_TOPIC, "")],
    }
    return _allowed(call, needs)


def _allowed(call: Call, needs: dict[Operation, list[Need]]) -> int:
    """Return the bits of the operations for which the caller has all ``needs``. The number of an
    operation is that of its bit."""
    return sum(
        1 << operation for operation in needs if all(map(call.checked.allows, needs[operation]))
    )
