"""``quorumlog completion``: completes commands, options, files and names in a shell.

The command prints click's script for a shell. At each Tab, that script runs ``quorumlog`` with
``COMPLETE_VARIABLE`` set, and ``main`` then calls :func:`complete` instead of a command. Click
finds the parameter at the cursor. This module adds the names of topics, groups and contexts, and a
timeout.
"""

import os
import re
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, NoReturn

import click
from click.shell_completion import (
    BashComplete,
    CompletionItem,
    FishComplete,
    ShellComplete,
    ZshComplete,
)

from quorumlog.cli.connect import CliContext, destination, with_client
from quorumlog.cli.context_file import load_contexts
from quorumlog.protocol.names import is_internal_table

COMPLETE_VARIABLE: Final = "_QUORUMLOG_COMPLETE"

_TIMEOUT_S: Final = 2.0
"""For the whole completion, with the import of gRPC."""

_SHELLS: Final[dict[str, type[ShellComplete]]] = {
    "bash": BashComplete,
    "zsh": ZshComplete,
    "fish": FishComplete,
}

_PLAIN_NAME: Final = re.compile(r"[\w.][\w./+-]*")
"""The names that are offered. A group id can be any text, and click's script for bash inserts it
without quotes. A name that begins with a dash would become an option."""

_WORD_BREAK: Final = re.compile("[:=@]+")
"""Bash passes these characters as words of their own."""


@click.command()
@click.argument("shell", type=click.Choice(list(_SHELLS)))
@click.pass_context
def completion(context: click.Context, shell: str) -> None:
    """Print a shell completion script."""
    print(_completer(context.find_root().command, shell).source(), end="")


def complete(root: click.Command, instruction: str) -> NoReturn:
    """Respond to a script, and end the process. After a failure or the timeout, the response is
    empty. ``instruction`` is the value of ``COMPLETE_VARIABLE``, such as ``bash_complete``."""

    def respond() -> None:
        with suppress(Exception):
            print(_response(root, instruction.removesuffix("_complete")), flush=True)

    # The scripts would show a warning in the middle of the typed line.
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
    # In a thread, because a name server or a token file can block without a limit.
    thread = threading.Thread(target=respond, daemon=True)
    thread.start()
    with suppress(KeyboardInterrupt):
        thread.join(_TIMEOUT_S)
    # Not sys.exit, so that nothing that the thread has started can delay the shell.
    os._exit(0)


def _completer(root: click.Command, shell: str) -> ShellComplete:
    return _SHELLS[shell](root, {"obj": CliContext()}, "quorumlog", COMPLETE_VARIABLE)


def _response(root: click.Command, shell: str) -> str:
    """Return the candidates for the line that the script has put into the environment."""
    _add_completions(root, "")
    completer = _completer(root, shell)
    words, last = completer.get_completion_args()
    if shell == "bash":
        *words, last = _rejoined([*words, last])
    items = completer.get_completions([*map(os.path.expanduser, words)], last)
    if shell != "bash" and (option := re.match("--[^=]+=", last)):
        # Click returns only the value of `--option=value`, but these shells replace the whole word.
        items = [
            CompletionItem(option[0] + item.value, help=item.help)
            for item in items
            if item.type == "plain"
        ]
    return "\n".join(map(completer.format_completion, items))


def _rejoined(words: list[str]) -> list[str]:
    """Undo how bash splits ``HOST:PORT``. Otherwise the token would go to another port."""
    joined: list[str] = []
    follows_break = False
    for word in words:
        is_break = _WORD_BREAK.fullmatch(word) is not None
        if joined and (is_break or follows_break):
            joined[-1] += word
        else:
            joined.append(word)
        follows_break = is_break
    return joined


def _add_completions(command: click.Command, path: str) -> None:
    """Choose what each parameter completes by the name that the help shows for its value."""
    if isinstance(command, click.Group):
        for name, below in command.commands.items():
            _add_completions(below, f"{path} {name}".strip())
    for parameter in command.params:
        shown = (parameter.metavar or parameter.human_readable_name).upper().strip("[].")
        if path.startswith("topic ") and path != "topic create" and shown == "NAME":
            shown = "TOPIC"
        if shown in _NAMES:
            parameter.type = _Name(_NAMES[shown])
        elif shown in ("FILE", "DIR", "DIRECTORY", "BACKUP") or isinstance(
            parameter.type,
            click.File,  # which would open the file
        ):
            parameter.type = click.Path()


class _Name(click.types.StringParamType):
    """The type of a parameter that completes to the names that ``find`` returns, such as
    of topics."""

    def __init__(self, find: Callable[[CliContext], Iterable[str]]) -> None:
        self._find = find

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        context = ctx.ensure_object(CliContext)
        context.timeout_s = _TIMEOUT_S
        # Only servers are asked, which `destination` returns as a list. For file:, a client would
        # start a node. Click has already put options such as --context into `context`.
        if self._find is not _contexts and not isinstance(destination(context)[0], list):
            return []
        names = sorted(filter(_PLAIN_NAME.fullmatch, self._find(context)))
        return [CompletionItem(name) for name in names if name.startswith(incomplete)]


def _contexts(context: CliContext) -> Iterable[str]:
    return load_contexts().by_name


def _groups(context: CliContext) -> Iterable[str]:
    return with_client(context, lambda client: client.list_groups())


def _topics(context: CliContext, *, only_tables: bool = False) -> Iterable[str]:
    return (
        topic.name
        for topic in with_client(context, lambda client: client.list_topics())
        if not is_internal_table(topic.name) and (topic.config.table or not only_tables)
    )


_NAMES: Final[dict[str, Callable[[CliContext], Iterable[str]]]] = {
    "CONTEXT": _contexts,
    "GROUP": _groups,
    "TOPIC": _topics,
    "TABLE": lambda context: _topics(context, only_tables=True),
}
"""By the name that the help shows for a value: the function that lists its choices."""
