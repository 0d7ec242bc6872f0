"""``quorumlog completion``: completes commands, options, files and names in a shell.

Click finds the parameter at the cursor. The scripts are not those of click, which let bash split
``HOST:PORT`` into three words, and so would ask another server than the command does.

The command prints a script for a shell. At each Tab, that script runs ``quorumlog`` with
``COMPLETE_VARIABLE`` set, and ``main`` then calls :func:`complete` instead of a command.
"""

import os
import re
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
# "plain" and a line for each word. For zsh and fish, a description follows the word, and they
# quote the word when they insert it. Bash inserts a line as it is, in place of the text in $2.
_SCRIPTS: Final = {
    "bash": r"""_quorumlog() {
    local kind word
    COMPREPLY=()
    {
        read -r kind
        while IFS= read -r word; do COMPREPLY+=("$word"); done
    } < <(_QUORUMLOG_COMPLETE=bash quorumlog "${COMP_LINE:0:COMP_POINT}" "$2" 2>/dev/null)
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

_TYPED_IN_BASH: Final = re.compile(
    r"""(?:[^\\'"$`!]|\\.|'[^']*'|"[^\\"$`!]*")*(?P<open>\\|'[^']*|"[^\\"$`!]*|)""", re.DOTALL
)
"""Text in which bash expands nothing. It may end in a quote or an escape that is still open."""
_SPECIAL_IN_BASH: Final = re.compile(r"[^\w@%+=:,./\x80-\U0010ffff-]")
_SPECIAL_IN_QUOTES: Final = {"'": set("'\\"), '"': set('"\\$`!')}


@click.command()
@click.argument("shell", type=click.Choice(list(_SCRIPTS)))
def completion(shell: str) -> None:
    """Print a shell completion script."""
    print(_SCRIPTS[shell], end="")


def complete(root: click.Command, shell: str) -> NoReturn:
    """Respond to the script of ``shell``, and end the process. After a failure or at the time
    limit, the response is empty."""

    def respond() -> None:
        with suppress(Exception):
            print("\n".join(_response(root, shell, *sys.argv[1:3])), flush=True)

    os.environ["GRPC_VERBOSITY"] = "NONE"
    # In a thread, because a name server or a token file can block without a limit.
    thread = threading.Thread(target=respond, daemon=True)
    thread.start()
    with suppress(KeyboardInterrupt):
        thread.join(_TIMEOUT_S)
    # Not sys.exit, so that nothing that the thread has started can delay the shell.
    os._exit(0)


def _response(root: click.Command, shell: str, line: str, replaced: str | None = None) -> list[str]:
    """Return the lines for the script, for a command ``line`` that ends at the cursor.

    Args:
        replaced: the end of ``line`` that bash replaces. Saved scripts of earlier releases do not
            pass it.
    """
    # With the added character, the last word is the one at the cursor, even if that is empty.
    typed = split_arg_string(line.replace("\\\n", "") + "_")
    _, *words, last = dropwhile(lambda word: "=" in word, typed)  # as in `A=1 quorumlog`
    _add_completions(root, "", has_options="--" not in words)
    finder = ShellComplete(root, {"obj": CliContext()}, "quorumlog", COMPLETE_VARIABLE)
    items = finder.get_completions([*map(os.path.expanduser, words)], last[:-1])
    if any(item.type != "plain" for item in items):
        return ["file"]
    if shell == "bash":
        word = last[:-1]
        begun = word.partition("=")[2] if word.startswith("-") and "=" in word else word
        return ["plain", *_for_bash([item.value for item in items], begun, line, replaced)]
    if shell == "fish":
        # It does not quote a tilde, which then becomes a home directory.
        items = [item for item in items if not item.value.startswith("~")]
    lines = ["plain"]
    for item in items:
        value = re.sub(r"[:\\]", r"\\\g<0>", item.value) if shell == "zsh" else item.value
        about = _SEPARATORS[shell] + " ".join(str(item.help).split()) if item.help else ""
        lines.append(value + about)
    return lines


def _for_bash(values: list[str], begun: str, line: str, replaced: str | None) -> list[str]:
    """Return the text that bash inserts for each value: what was typed, and the rest in quoted
    form. ``begun`` is the start of the values, without quotes."""
    if replaced is None:
        return [_with_backslashes(value) for value in values]
    rests = [value.removeprefix(begun) for value in values if value.startswith(begun)]
    # Earlier words may have expansions, as in `--server $NODE`.
    typed = _TYPED_IN_BASH.fullmatch(line[_start_of_last_word(line) :])
    if typed is None:
        return []
    opened = typed["open"][:1]
    if opened in _SPECIAL_IN_QUOTES:
        return [replaced + rest for rest in rests if _SPECIAL_IN_QUOTES[opened].isdisjoint(rest)]
    # An open backslash is left by bash when the values agree only up to that.
    return [replaced.removesuffix(opened) + _with_backslashes(rest) for rest in rests]


def _start_of_last_word(line: str) -> int:
    """Return the position after the last space that is not quoted or escaped."""
    parts = re.finditer(r"""\\.|'[^']*'?|"(?:\\.|[^\\"])*"?|(\s)""", line, re.DOTALL)
    return max((part.end() for part in parts if part[1]), default=0)


def _with_backslashes(text: str) -> str:
    """Unlike with quotes, every beginning of the result is harmless too. Bash inserts the common
    beginning of several values."""
    return _SPECIAL_IN_BASH.sub(r"\\\g<0>", text)


def _add_completions(command: click.Command, path: str, *, has_options: bool) -> None:
    """Choose what each parameter completes by the name that the help shows for its value.

    Args:
        has_options: the line has no ``--``, so a word with a dash at the cursor is an option.
    """
    if isinstance(command, click.Group):
        for name, below in command.commands.items():
            _add_completions(below, f"{path} {name}".strip(), has_options=has_options)
    for parameter in command.params:
        shown = (parameter.metavar or parameter.human_readable_name).upper().strip("[].")
        if path.startswith("topic ") and path != "topic create" and shown == "NAME":
            shown = "TOPIC"
        if shown in _NAMES:
            takes_dash = isinstance(parameter, click.Option) or not has_options
            parameter.type = _Name(_NAMES[shown], takes_dash)
        elif shown in ("FILE", "DIR", "DIRECTORY", "BACKUP") or isinstance(
            parameter.type,
            click.File,  # which would open the file
        ):
            parameter.type = click.Path()


class _Name(click.types.StringParamType):
    """The type of a parameter that completes to the names that ``find`` returns, such as
    of topics."""

    def __init__(self, find: Callable[[CliContext], Iterable[str]], takes_dash: bool) -> None:
        self._find = find
        self._takes_dash = takes_dash

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        context = ctx.ensure_object(CliContext)
        context.timeout_s = _TIMEOUT_S
        # Only servers are asked, which `destination` returns as a list. For file:, a client would
        # start a node. Click has already put options such as --context into `context`.
        if self._find is not _contexts and not isinstance(destination(context)[0], list):
            return []
        names = sorted(filter(self._can_be_offered, self._find(context)))
        return [CompletionItem(name) for name in names if name.startswith(incomplete)]

    def _can_be_offered(self, name: str) -> bool:
        """A group id can be any text. A line break or a tab would end it in the response, and a
        terminal would obey other control characters when the shell lists the names."""
        is_option = name.startswith("-") and not self._takes_dash
        return bool(name) and name.isprintable() and not is_option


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
