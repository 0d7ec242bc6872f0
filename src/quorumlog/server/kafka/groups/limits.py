"""The limits of the consumer groups of Kafka's clients.

A node keeps the groups that it *coordinates* in memory, with bytes that their members choose: a
*subscription* says what a member wants to read, and an *assignment* what it has got. These limits
keep clients from filling that memory.
"""

from typing import Final

MAX_GROUPS: Final = 10_000
"""The groups that one node coordinates at a time. A group without members does not count."""
MAX_MEMBERS: Final = 500
"""The members of a group. Each has a key, and all keys end with one lease."""
MAX_PROTOCOLS: Final = 16
"""The ways of assigning partitions that one member offers."""
MAX_NAME_BYTES: Final = 249
"""Of a protocol, its type, and the name of a static member."""
MAX_GROUP_BYTES: Final = 2 * 1024 * 1024
"""Of the subscriptions of all members, and again of their assignments."""
MAX_NODE_BYTES: Final = 256 * 1024 * 1024
"""Of the subscriptions and assignments of all groups that one node coordinates."""
MAX_METADATA_BYTES: Final = 4096
"""Of the text in a commit."""
MAX_PARTITIONS: Final = 100_000
"""The partitions that one request names."""
MAX_NAMED_GROUPS: Final = 100_000
"""The groups that one request names. Tools name all groups of a coordinator at once."""
MAX_OWN_TABLES: Final = 50
"""While the cluster has fewer consumer groups with a table of their own, a new group gets one too.
Later ones go to the shared table, and take no partition."""

MAX_TOPICS: Final = 10_000
"""That one member of the new protocol subscribes to, by names or by a pattern."""
MAX_MEMBER_BYTES: Final = 512 * 1024
"""Of the subscription of a member that the node assigns. Its state has to fit into one key."""
MAX_PATTERN_BYTES: Final = 32 * 1024

SESSION_MS: Final = 45_000
HEARTBEAT_MS: Final = 1000
"""The defaults for members of the new protocol, which a setting of their group can change."""
MAX_SET_SESSION_MS: Final = 60_000
MAX_HEARTBEAT_MS: Final = 15_000
"""As in Kafka. A longer session would outlast the group's lease after a change of coordinator."""
MOVING_HEARTBEAT_MS: Final = 400
"""While partitions move, so that the next owner learns of each soon after its release. librdkafka
waits only one interval for an answer, which may need a commit, and then drops its connection."""
MIN_HEARTBEAT_MS: Final = 50
MAX_HEARTBEATS_S: Final = 200
"""The members of a large group send heartbeats less often, to stay below this rate together."""

INITIAL_DELAY_MS: Final = 500
"""An empty group waits this long for further members, so that consumers that start together share
one rebalance. Kafka's 3 s would delay each test and each console consumer."""

MIN_SESSION_MS: Final = 1000
MAX_SESSION_MS: Final = 30 * 60_000
MAX_REBALANCE_MS: Final = 86_400_000
"""A longer time for a rebalance is cut to this."""
