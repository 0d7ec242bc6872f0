"""``quorumlog completion``: completes commands, options, files and names in a shell.

Click finds the parameter at the cursor. The scripts are not those of click, which let bash split
``HOST:PORT`` into three words, and so would ask another server than the command does.

The command prints a script for a shell. At each Tab, that script runs ``quorumlog`` with
``COMPLETE_VARIABLE`` set, and ``main`` then calls :func:`complete` instead of a command.
"""

import os
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import dropwhile
from typing import Final, NoReturn

import click
from click.shell_completion import CompletionItem, ShellComplete, split_arg_string

from quorumlog.cli.connect import CliContext, destination, with_client
from quorumlog.cli.context_file import load_contexts
from quorumlog.protocol.names import is_internal_table

COMPLETE_VARIABLE: Final = "_QUORUMLOG_COMPLETE"

_TIMEOUT_S: Final = 2.0
"""For the whole completion, with the import of gRPC."""

# Each script passes the command up to the cursor. The response is the line "file", or the line
# "plain" and a line for each word. For zsh and fish, a description follows the word.
_SCRIPTS: Final = {
    "bash": r"""_quorumlog() {
    local kind word
    COMPREPLY=()
    {
        read -r kind
        while IFS= read -r word; do COMPREPLY+=("$word"); done
    } < <(_QUORUMLOG_COMPLETE=bash quorumlog "${COMP_LINE:0:COMP_POINT}" 2>/dev/null)
    if [[ $kind == file ]]; then compopt -o default 2>/dev/null; fi
    return 0
}
complete -F _quorumlog quorumlog
""",
    "zsh": r"""#compdef quorumlog
_quorumlog() {
    local -a lines
    local line="${words[1,CURRENT-1]} ${(q)${(Q)PREFIX}}"
    lines=("${(@f)$(_QUORUMLOG_COMPLETE=zsh quorumlog "$line" 2>/dev/null)}")
    compset -P '--[^=]#='
    if [[ $lines[1] == file ]]; then
        _files
    else
        shift lines
        _describe quorumlog lines
    fi
}
if [[ $zsh_eval_context[-1] == loadautofunc ]]; then
    _quorumlog "$@"
else
    compdef _quorumlog quorumlog
fi
""",
    "fish": r"""function _quorumlog
    set -l line (commandline -cp | string collect)
    set -l lines (_QUORUMLOG_COMPLETE=fish quorumlog "$line" 2>/dev/null)
    set -l token (commandline -ct)
    set -l option (string match -r -- '^--[^=]*=' "$token")
    if test "$lines[1]" = file
        set lines file (__fish_complete_path (string replace -r -- '^--[^=]*=' '' "$token"))
    end
    string join \n -- "$option"$lines[2..]
end
complete --command quorumlog --no-files --arguments '(_quorumlog)'
""",
}
_SEPARATORS: Final = {"zsh": ":", "fish": "\t"}


@click.command()
@click.argument("shell", type=click.Choice(list(_SCRIPTS)))
def completion(shell: str) -> None:
    """Print the script with which a shell completes commands, options and names."""
    print(_SCRIPTS[shell], end="")


def complete(root: click.Command, shell: str) -> NoReturn:
    """Respond to the script of ``shell``, and end the process. After a failure or at the time
    limit, the response is empty."""

    def respond() -> None:
        with suppress(Exception):
            print("\n".join(_response(root, shell, sys.argv[1])), flush=True)

    os.environ["GRPC_VERBOSITY"] = "NONE"
    # In a thread, because a name server or a token file can block without a limit.
    thread = threading.Thread(target=respond, daemon=True)
    thread.start()
    with suppress(KeyboardInterrupt):
        thread.join(_TIMEOUT_S)
    # Not sys.exit, so that nothing that the thread has started can delay the shell.
    os._exit(0)


def _response(root: click.Command, shell: str, line: str) -> list[str]:
    """Return the lines for the script, for a command ``line`` that ends at the cursor."""
    # With the added character, the last word is the one at the cursor, even if that is empty.
    typed = split_arg_string(line.replace("\\\n", "") + "_")
    _, *words, last = dropwhile(lambda word: "=" in word, typed)  # as in `A=1 quorumlog`
    _add_completions(root, "")
    finder = ShellComplete(root, {"obj": CliContext()}, "quorumlog", COMPLETE_VARIABLE)
    items = finder.get_completions([*map(os.path.expanduser, words)], last[:-1])
    if any(item.type != "plain" for item in items):
        return ["file"]
    lines = ["plain"]
    for item in items:
        has_help = item.help and shell in _SEPARATORS
        about = _SEPARATORS[shell] + " ".join(str(item.help).split()) if has_help else ""
        lines.append(item.value + about)
    return lines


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
        names = sorted(self._find(context))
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
