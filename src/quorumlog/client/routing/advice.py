"""Gives the remedy of an error in Python, where a node names a command or no remedy at all.

The client replaces the text, so that this also works with nodes of earlier releases.
"""

import re
from typing import Final

from quorumlog.errors import InvalidArgument, NotFound, QuorumlogError, TopicExists

_REPLACEMENTS: Final = (
    (r"`quorumlog topic create ([^\s`]+)`", r'`client.create_topic("\1")`'),
    (
        r"`quorumlog topic create (\S+) --table on`",
        r'`client.create_topic("\1", config={"table": True})`',
    ),
    (
        r"`quorumlog topic alter (\S+) --key-index on`",
        r'`client.alter_topic("\1", config={"key_index": True})`',
    ),
    (r"`quorumlog group list`", "`client.list_groups()`"),
)


def advise_in_python(error: QuorumlogError) -> None:
    """Change the message of ``error``. Can be called again."""
    if isinstance(error, InvalidArgument | NotFound) and "`quorumlog " in str(error):
        for pattern, replacement in _REPLACEMENTS:
            error.args = (re.sub(pattern, replacement, str(error)),)
    elif isinstance(error, TopicExists) and str(error).endswith("already exists"):
        error.args = (f"{error}: choose another name, or call create_topic with exist_ok=True",)
