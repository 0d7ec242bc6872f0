"""Gives the remedy of an error in Python, where a node names a command or no remedy at all.

The client replaces the text, so that this also works with nodes of earlier releases.
"""

import re
from typing import Final

from quorumlog.errors import InvalidArgument, NotFound, QuorumlogError, TopicExists

# A name that begins with a dash is at the end of its command.
_REPLACEMENTS: Final = (
    (r"`quorumlog topic create (?:-- )?([\w.-]+)`", r'`client.create_topic("\1")`'),
    (
        r"`quorumlog topic create (?:([\w.-]+) --table on|--table on -- ([\w.-]+))`",
        r'`client.create_topic("\1\2", config={"table": True})`',
    ),
    (
        r"`quorumlog topic alter (?:([\w.-]+) --key-index on|--key-index on -- ([\w.-]+))`",
        r'`client.alter_topic("\1\2", config={"key_index": True})`',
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
