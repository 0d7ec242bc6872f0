"""Writes docs/reference/command-line.md from the commands of quorumlog: `make pages`."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from itertools import chain
from pathlib import Path

import click

from quorumlog.cli.main import cli

PAGE = Path(__file__).parents[1] / "docs" / "reference" / "command-line.md"

MIN_SHARING_COMMANDS = 3
"""An option that this many commands have is described once, at the top of the page."""

MIN_REPEATED_OPTIONS = 3
"""A command that repeats this many options of an earlier one links to it."""

INTRODUCTION = """# Command line

`quorumlog --help` lists the commands, and `quorumlog COMMAND --help` shows what is on this page.
[Errors](errors.md#exit-codes) describes the exit codes.

## Shared options

Commands that connect to a cluster have these options, which follow the command:

{common}

A command has these options if it lists them as *shared*:

{shared}
"""


def commands(command: click.Command, name: str, parent: click.Context) -> Iterator[click.Context]:
    """The context of ``command``, or those of its subcommands in alphabetical order."""
    context = click.Context(command, parent=parent, info_name=name)
    if isinstance(command, click.Group):
        for subcommand in command.list_commands(context):
            yield from commands(command.commands[subcommand], subcommand, context)
    else:
        yield context


def options(context: click.Context) -> Iterator[str]:
    """A line for each option of a command."""
    for option in context.command.params:
        record = option.get_help_record(context)
        if record and isinstance(option, click.Option):
            shown, text = record
            # The ranges that click adds, such as [default: 30.0; x>=0.1].
            text = re.sub(r"(; )?([-\d.]+<=?)?\bx[<>]=?[-\d.]+(; )?", "", text).replace("[]", "")
            text = re.sub(r"\]\s+\[", "; ", text)  # two pairs of brackets would be a link
            yield f"- `{shown}`: {' '.join(text.split())}"


def flag(line: str) -> str:
    return line.split("`")[1].split()[0]


def flags(lines: Iterable[str]) -> str:
    return ", ".join(f"`{flag(line)}`" for line in lines)


def shared_options(lines: Iterable[str], common: Collection[str]) -> list[str]:
    """The frequent ones among ``lines``. At the top of the page, a flag has only one meaning."""
    taken = set(map(flag, common))
    shared = []
    for line, count in Counter(lines).most_common():
        if count >= MIN_SHARING_COMMANDS and flag(line) not in taken and "[required]" not in line:
            taken.add(flag(line))
            shared.append(line)
    return sorted(shared)


def without_repeats(lines: list[str], earlier: dict[str, list[str]]) -> list[str]:
    """Replace the options that an earlier command describes with one line."""
    for name, theirs in earlier.items():
        repeated = [line for line in lines if line in theirs]
        if len(repeated) >= MIN_REPEATED_OPTIONS:
            own = [line for line in lines if line not in repeated]
            return [*own, f"- {flags(repeated)}: as for [`{name}`](#{name.replace(' ', '-')})."]
    return lines


def name_of(context: click.Context) -> str:
    return context.command_path.partition(" ")[2]


def section(context: click.Context, lines: list[str], shared: Collection[str]) -> str:
    """The heading, usage and help of a command, and the ``lines`` of its options."""
    command = context.command
    text = f"\n### {name_of(context)}\n\n"
    arguments = [each for each in command.collect_usage_pieces(context) if each != "[OPTIONS]"]
    arguments += [line.split("`")[1] for line in options(context) if "[required]" in line]
    if arguments:
        text += f"`{context.command_path} {' '.join(arguments)}`\n\n"
    text += "\n".join(line.strip() for line in (command.help or "").strip().splitlines()) + "\n"
    if command.name == "serve":
        return text + "\nThe options are the [settings](configuration.md) of the node.\n"
    shown = [line for line in lines if line not in shared]
    if shown != lines:
        shown.append(f"- [Shared](#shared-options): {flags(it for it in lines if it in shared)}")
    return text + "".join(f"\n{line}" for line in shown) + "\n" * bool(shown)


def page() -> str:
    """The page, with the headings and the order of ``quorumlog --help``."""
    root = click.Context(cli, info_name="quorumlog")
    # This command has no options of its own.
    [whoami] = commands(cli.commands["whoami"], "whoami", root)
    common = list(options(whoami))
    sections = {
        heading: [each for name in names for each in commands(cli.commands[name], name, root)]
        for heading, names in cli.sections.items()
    }
    lines: dict[str, list[str]] = {}
    for context in chain.from_iterable(sections.values()):
        own = [line for line in options(context) if line not in common]
        lines[name_of(context)] = without_repeats(own, lines)
    shared = shared_options(chain.from_iterable(lines.values()), common)

    text = INTRODUCTION.format(common="\n".join(common), shared="\n".join(shared))
    for heading, contexts in sections.items():
        text += f"\n## {heading}\n"
        text += "".join(section(each, lines[name_of(each)], shared) for each in contexts)
    return text


if __name__ == "__main__":
    PAGE.write_text(page(), "utf-8")
