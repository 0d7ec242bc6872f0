"""Finds the commands and flags that a text names, and gives them to the parser of ``quorumlog``.

It runs no command. It treats a word in capitals, or one with ``…`` or ``$``, as a placeholder.
"""

import re
import shlex
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import pairwise
from typing import Final

import click

from docs.texts import FILLED_IN, Text
from quorumlog.cli.connect import CliContext
from quorumlog.cli.main import cli
from quorumlog.errors import QuorumlogError

_CODE: Final = re.compile(r"(?<!`)(``?)([^`]+)\1(?!`)")
_FLAG: Final = re.compile(r"(?<![\w-])--[a-z][a-z0-9]*(?:-[a-z0-9]+)*(?![\w…*-])")
_PLACEHOLDER: Final = re.compile(r"…|\.\.\.|\$|\{|^\[|^<|\b[A-Z]{2,}\b|^-?[A-Z]$")
_PROGRAM: Final = re.compile(r"(?:\S*/bin/)?quorumlog")
_SEPARATORS: Final = re.compile(r"[|&;()<>]+")
_BEFORE_A_PROGRAM: Final = frozenset(("--", "exec", "sudo", "-m", "run", "CMD", "until", "do"))

_HINT: Final = re.compile(rf"--[a-z]|quorumlog[ ,\n]|`(?:{'|'.join(cli.commands)})[ \n]")

_IN_PROSE: Final = re.compile(
    r"(?:^ *|: |\brun |\bwith |\| )(quorumlog [a-z].*?)(?=[.,:;)](?:\s|$)| and | or |\"|$)",
    re.MULTILINE,
)
"""A command line without quotes, to the end of its clause."""


def may_name_commands(source: str) -> bool:
    """A quick look at a file. Most have no command, and parsing them all would take seconds."""
    return _HINT.search(source) is not None


def faults_in(text: Text) -> Iterator[str]:
    """What the parser has against each command and flag in ``text``."""
    if text.is_shell:
        yield from _faults_of_code(text.content, is_shell=True)
        return
    for code in _CODE.finditer(text.content):
        yield from _faults_of_code(" ".join(code[2].split()), is_shell=False)
    prose = _CODE.sub(FILLED_IN, text.content)
    for found in _IN_PROSE.finditer(prose):
        words = next(_simple_commands(found[1]))
        # Other sentences begin with the name of the product too.
        if words[1] in cli.commands or _FLAG.search(found[1]):
            yield from _faults_of_command(words[1:], is_complete=False)
    for flag in _FLAG.findall(prose):
        yield from _faults_of_flag(flag, None)


def _words(line: str) -> list[str]:
    lexer = shlex.shlex(re.sub(r"\d>", ">", line), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    try:
        return list(lexer)
    except ValueError:  # an apostrophe
        return line.split()


def _simple_commands(line: str) -> Iterator[list[str]]:
    """The words of each command in a line of a shell, without the variables before it."""
    words: list[str] = []
    # Alternatives, such as on|off, are no pipe.
    for word in [*_words(re.sub(r"\b\|\b", FILLED_IN, line)), ";"]:
        if _SEPARATORS.fullmatch(word):
            if words:
                yield words
            words = []
        elif words or not re.match(r"[A-Z_]+=", word):
            words.append(word)


def _faults_of_code(code: str, *, is_shell: bool) -> Iterator[str]:
    if " " not in code and not code.startswith("--"):
        return
    for words in _simple_commands(code):
        arguments = _arguments_of_quorumlog(words)
        if arguments is not None:
            yield from _faults_of_command(arguments, is_complete=is_shell)
        elif is_shell:
            continue
        elif _is_short_form(words):
            yield from _faults_of_command(words, is_complete=False)
        elif _FLAG.match(words[0]):
            yield from _faults_of_flags(words)


def _arguments_of_quorumlog(words: Sequence[str]) -> Sequence[str] | None:
    """None if ``words`` run another program."""
    for at, word in enumerate(words[:-1]):
        is_program = at == 0 or words[at - 1] in _BEFORE_A_PROGRAM or words[at + 1] in cli.commands
        if _PROGRAM.fullmatch(word) and is_program:
            return words[at + 1 :]
    return None


def _is_short_form(words: Sequence[str]) -> bool:
    """Whether ``words`` are a command without the name of the program, such as ``topic trim``."""
    if len(words) < 2 or words[0] not in cli.commands:
        return False
    if isinstance(cli.commands[words[0]], click.Group):
        return re.fullmatch(r"[a-z-]+", words[1]) is not None
    return any(map(_FLAG.match, words))


def _faults_of_command(arguments: Sequence[str], *, is_complete: bool) -> Iterator[str]:
    try:
        _parse(list(arguments), is_complete=is_complete)
    except click.UsageError as error:
        yield f"`{' '.join(arguments)}`: {error.format_message()}"
    except QuorumlogError as error:
        yield f"`{' '.join(arguments)}`: {error}"


def _parse(arguments: list[str], *, is_complete: bool) -> None:
    """Raises UsageError. Without ``is_complete``, a text may name only a command and its flags."""
    command, context = cli, click.Context(cli, obj=CliContext(), **cli.context_settings)
    while isinstance(command, click.Group) and arguments and not arguments[0].startswith("-"):
        if _PLACEHOLDER.search(arguments[0]):
            for flag in filter(_FLAG.fullmatch, arguments):
                if flag not in _options():
                    raise click.NoSuchOption(flag)
            return
        name, command, arguments = command.resolve_command(context, arguments)
        context = click.Context(command, context, name)

    is_abridged = any(
        word in ("...", "[OPTIONS]") or (word == FILLED_IN and not _takes_value(command, before))
        for before, word in pairwise(["", *arguments])
    )
    if not is_complete and arguments and _takes_value(command, arguments[-1]):
        arguments.append(FILLED_IN)
    values, extra, _ = command.make_parser(context).parse_args(arguments)
    if not all(map(_PLACEHOLDER.search, extra)):
        raise click.UsageError(f"unexpected arguments: {' '.join(extra)}")

    given = {name: _as_list(value) for name, value in values.items() if _as_list(value)}
    # Advice that names the topic or the folder is meant to be copied.
    has_arguments = any(
        isinstance(each, click.Argument) and each.name in given for each in command.params
    )
    needs_all = (is_complete or has_arguments) and not is_abridged
    asks_for_help = "--help" in arguments or "-h" in arguments
    for parameter in command.params:
        for value in given.get(parameter.name, ()):
            _convert(parameter, value, context)
        if parameter.required and parameter.name not in given and needs_all and not asks_for_help:
            raise click.MissingParameter(ctx=context, param=parameter)


def _as_list(value: object) -> list[str]:
    """The words that the parser has assigned to a parameter."""
    values = value if isinstance(value, list | tuple) else [value]
    return [each for each in values if isinstance(each, str)]


def _takes_value(command: click.Command, word: str) -> bool:
    options = (each for each in command.params if isinstance(each, click.Option))
    return any(word in each.opts and not each.is_flag for each in options)


def _convert(parameter: click.Parameter, value: str, context: click.Context) -> None:
    """Raises BadParameter."""
    if _PLACEHOLDER.search(value) or isinstance(parameter.type, click.File | click.Path):
        return
    converted = parameter.type.convert(value, parameter, context)
    if parameter.callback is not None and not parameter.multiple:
        parameter.callback(context, parameter, converted)
    # A node checks such a choice later, together with its other settings.
    choices = (parameter.metavar or "").split("|")
    is_choice = parameter.type is click.STRING and len(choices) > 1 and parameter.metavar.islower()
    if is_choice and value not in choices:
        raise click.BadParameter(f"{value!r} is not one of {parameter.metavar}", context, parameter)


def _faults_of_flags(words: Sequence[str]) -> Iterator[str]:
    for word, following in zip(words, [*words[1:], None], strict=True):
        flag, _, value = word.partition("=")
        if _FLAG.fullmatch(flag):
            is_value = following is not None and not following.startswith("--")
            yield from _faults_of_flag(flag, value or (following if is_value else None))


def _faults_of_flag(flag: str, value: str | None) -> Iterator[str]:
    """Some command must have ``flag``, and accept ``value`` for it."""
    if flag not in _options():
        yield f"no command has {flag}"
    elif value is not None and not any(_accepts(each, value) for each in _options()[flag]):
        yield f"no command accepts {flag} {value}"


def _accepts(option: click.Option, value: str) -> bool:
    try:
        if not option.is_flag:
            _convert(option, value, click.Context(cli, obj=CliContext()))
    except (click.UsageError, QuorumlogError):
        return False
    return True


@cache
def _options() -> dict[str, list[click.Option]]:
    """The options of all commands, by their flags."""
    found: dict[str, list[click.Option]] = {}
    commands: list[click.Command] = [cli]
    while commands:
        command = commands.pop()
        if isinstance(command, click.Group):
            commands.extend(command.commands.values())
        for parameter in command.get_params(click.Context(command)):
            if isinstance(parameter, click.Option):
                for flag in (*parameter.opts, *parameter.secondary_opts):
                    found.setdefault(flag, []).append(parameter)
    return found
