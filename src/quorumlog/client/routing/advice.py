"""Gives the remedy of an error in Python, where a node names a command or no remedy at all.

The class and the topic of an error tell which commands it can name. The client replaces them, so
that this also works with nodes of earlier releases. Any other text stays as it is.
"""

from typing import Final

from quorumlog._base.quoting import command_line
from quorumlog.errors import (
    InvalidArgument,
    QuorumlogError,
    TopicExists,
    UnknownGroup,
    UnknownTopic,
)

_CALL_OF_COMMAND: Final = {
    "quorumlog topic create {}": 'create_topic("{}")',
    "quorumlog topic create {} --table on": 'create_topic("{}", config={{"table": True}})',
    "quorumlog topic alter {} --key-index on": 'alter_topic("{}", config={{"key_index": True}})',
}


def advise_in_python(error: QuorumlogError, topic: str = "") -> None:
    """Change the message of ``error``. Can be called again.

    ``topic`` is the topic of the request, for errors that have none among their details.
    """
    if isinstance(error, UnknownTopic | InvalidArgument):
        topic = error.details().get("topic", topic)
        for command, call in _CALL_OF_COMMAND.items():
            _replace(error, command_line(command, topic), call.format(topic))
    elif isinstance(error, UnknownGroup):
        _replace(error, "quorumlog group list", "list_groups()")
    elif isinstance(error, TopicExists) and error.args == TopicExists(error.topic).args:
        error.args = (f"{error}: choose another name, or call create_topic with exist_ok=True",)


def _replace(error: QuorumlogError, command: str, call: str) -> None:
    error.args = (str(error).replace(f"`{command}`", f"`client.{call}`"),)
