"""The operations that a caller may do, as the bits by which Kafka's responses list them."""

from enum import IntEnum

from quorumlog.broker.access.call_rules import SOME_TOPIC, STORED, Need
from quorumlog.kafka.call import Call
from quorumlog.permissions.rules import CLUSTER, CREATE, DESCRIBE, GROUP, MANAGE, READ, WRITE


class _Operation(IntEnum):
    """The number of each operation is that of its bit."""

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
    describes, manages = (DESCRIBE, STORED, name), (MANAGE, STORED, name)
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
    reads, writes = (READ, GROUP, name), (WRITE, GROUP, name)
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
    return sum(
        1 << operation for operation in needs if all(map(call.checked.allows, needs[operation]))
    )
