"""Rewords errors for ``file:`` and ``memory:``, whose users have no cluster (decision 0077).

Their node runs the code of any node, whose errors advise an operator. The client replaces these
phrases, so that also works with a node of an earlier release. ``tests/local/test_wording.py`` finds
messages that lack a replacement here, and replacements that no message needs.

The new messages call the node *the store*. Only the text of an error changes, not its class.
"""

import re
from typing import Final, TypeVar

from quorumlog.errors import QuorumlogError

Error = TypeVar("Error", bound=QuorumlogError)

_SLOW_DISK: Final = "check whether the disk is slow or full"
_SETTINGS: Final = "the quorumlog.toml of the directory"

REPLACEMENTS: Final = (
    # The directory
    (r"give this node a directory of its own with --data-dir", "connect to another directory"),
    (r"choose another one with --data-dir", "connect to another directory"),
    (r"the disk of this node", "the disk"),
    (r"make space, then start the node again", "make space, then try again"),
    (r", or start with an empty directory as a new node.*", " from a backup"),
    (r", so the node that owns the data is unknown", ""),
    (r"a node identity", "an identity"),
    (
        r"holds the identity of node \S+ and no logs: .*",
        "has lost its folder groups, which has all records: restore the directory from a backup",
    ),
    (r"belongs to another quorumlog node", "is inside another data directory"),
    (r"belongs to node (\S* ?)of a", "belongs to a"),
    (r"because only this node may write to it", "then try again"),
    (r"cannot continue after (.*): restart it", r"cannot continue after \1: try again"),
    # Damage
    (r"Replace this node with a new one\. If no other node .*", "Restore it from a backup"),
    (r"Move the replica to another node, or replace .*", "Restore the directory from a backup"),
    (r"The node replaces it with a copy .* only copy, delete", "Delete"),
    (r"the segments of a replica that has voted", "the segments of a log"),
    (r"term and vote of this replica", "the state of the log"),
    (r"the directory of a replica", "the directory of a partition"),
    (r"stop the node and run", "stop the programs and run"),
    (r"restart the node", "restart the programs"),
    # Limits and settings
    (
        r"(\S+) replicas need \S+ live nodes, .*",
        r"replicas must be 1 for file: and memory:, not \1",
    ),
    (r"(\S+) replicas of \S+ need .*", r"replicas must be 1 for file: and memory:, not \1"),
    (r"node \S+ would need", "the store would need"),
    (r"and start the node again", "and restart the programs"),
    (r", or add nodes", ""),
    (r"the cluster has (\S+) partitions", r"the store has \1 partitions"),
    (r"\ba cluster (can|must|below)", r"a store \1"),
    (r"start all nodes with the same --object-storage, or for a file: address, ", ""),
    (r"start it with a key file that has this key", f"set keys in {_SETTINGS}"),
    (
        r"but the cluster has (\S+): upgrade every node",
        r"but the data has \1: upgrade all programs",
    ),
    (r"open it with the key file (that .*)", rf"set keys in {_SETTINGS} to the key file \1"),
    (r"(`pip install [^`]*`) on all nodes", r"\1 for all programs"),
    (r"upgrade this node", "upgrade quorumlog"),
    (r"needs a newer release on this node", "needs a newer release in all programs"),
    (r"restore the whole cluster", "restore the whole directory"),
    (r"the cluster (from which|was restored)", r"the store \1"),
    (r"in another cluster than before", "in another store than before"),
    (r"Check the address of the cluster", "Check the address"),
    # Time limits
    (r"check that a majority of [\w' ]+ is up", _SLOW_DISK),
    (r"check with `quorumlog cluster status` that a majority of its voters is up", _SLOW_DISK),
    (r"; the leader is \S+", ""),
    (r"the cluster's metadata has no leader now", "the store accepts no changes now"),
    # Up to release 0.3, these messages say "the metadata group".
    (r"the metadata('s Raft)? group has no leader now", "its metadata is not open"),
    (r"this node does not lead the metadata('s Raft)? group", "its metadata is not open"),
    (r"has not loaded the cluster's metadata", "has not loaded its metadata"),
    (r"this node (is not the leader|does not lead the partition)", "the partition is not open"),
    (r"this node has no replica of the partition", "the partition is not open"),
    (r".+ has no replica of (\S+); its replicas are on .*", r"partition \1 has only one copy"),
    (r"has no replica of ((Raft )?group)", r"has no \1"),
    (r"check that those have leaders", _SLOW_DISK),
    (r"has no leader\b", "is not open"),
    (r"no leader of (\S+) answered", r"partition \1 has not answered"),
    (r"the leader of ", ""),
    (r"the leader's epoch keeps changing", "the partition is opened again and again"),
    (r"the leader (changed|was deposed)", "the partition was opened again"),
    (r"an epoch of the leader has ended", "the partition was opened again"),
    (r"its leader or its bucket", "the store or its bucket"),
    # What is left
    (r"this (node's )?replica of ", ""),
    (r"its replica of ", ""),
    (r"\bon this node\b", "in the store"),
    (r"this replica\b", "the partition"),
    (r"\b(this node|the leader)\b", "the store"),
)
"""Patterns and what replaces them, in the order in which they apply."""

_IN_ANY_PATTERN: Final = "node|leader|replica|cluster|majority|--data-dir|key file"
"""Each message that needs a replacement has one of these words."""
_QUOTED: Final = r"((?<![\w'])b?'[^']*')"


def reworded(message: str) -> str:
    """Return ``message`` without the terms of a cluster. Quoted names and keys stay as they are."""
    if not re.search(_IN_ANY_PATTERN, message):
        return message  # without compiling the patterns, which takes longer than most calls
    names = [name for name in re.findall(_QUOTED, message) if " " in name]
    # Hide the quoted names behind placeholders while the patterns apply. Only a name with a space
    # can match a pattern.
    for number, name in enumerate(names):
        message = message.replace(name, f"\0{number}\0")
    for pattern, replacement in REPLACEMENTS:
        message = re.sub(pattern, replacement, message)
    for number, name in enumerate(names):
        message = message.replace(f"\0{number}\0", name)
    return message


def reword(error: Error) -> Error:
    """Change the message of ``error`` with :func:`reworded`, and return the error."""
    error.args = (reworded(str(error)),)
    return error
