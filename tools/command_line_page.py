"""Writes docs/reference/command-line.md from the commands of quorumlog: `make pages`."""

import re
from collections.abc import Collection, Iterator
from pathlib import Path

import click

from quorumlog.cli.main import cli

PAGE = Path(__file__).parents[1] / "docs" / "reference" / "command-line.md"
MIN_SHARED_OPTIONS = 5

INTRODUCTION = """# Command line

`quorumlog --help` lists the commands, and `quorumlog COMMAND --help` shows what is on this page.

Commands that connect to a cluster have these options, which follow the command:

{common}

[Errors](errors.md#exit-codes) describes the exit codes.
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


def without_repeats(lines: list[str], siblings: dict[str, list[str]]) -> list[str]:
    """Replace the options that an earlier command of the same group has too with one line."""
    for name, theirs in siblings.items():
        shared = [line for line in lines if line in theirs]
        if len(shared) >= MIN_SHARED_OPTIONS:
            flags = ", ".join(f"`{line.split('`')[1].split()[0]}`" for line in shared)
            link = f"[`{name}`](#{name.replace(' ', '-')})"
            return [*(line for line in lines if line not in shared), f"- {flags}: as for {link}."]
    return lines


def section(context: click.Context, common: Collection[str], siblings: dict[str, list[str]]) -> str:
    """``siblings`` has the options of the earlier commands of the same group, and gets these."""
    command = context.command
    usage = " ".join([context.command_path, *command.collect_usage_pieces(context)])
    name = context.command_path.partition(" ")[2]
    text = f"\n### {name}\n\n`{usage}`\n\n"
    text += "\n".join(line.strip() for line in (command.help or "").strip().splitlines()) + "\n"
    if command.name == "serve":
        return text + "\nThe options are the [settings](configuration.md) of the node.\n"
    own = without_repeats([line for line in options(context) if line not in common], siblings)
    siblings[name] = own
    return text + "".join(f"\n{line}" for line in own) + "\n" * bool(own)


def page() -> str:
    """The page, with the headings and the order of ``quorumlog --help``."""
    root = click.Context(cli, info_name="quorumlog")
    # This command has no options of its own.
    [whoami] = commands(cli.commands["whoami"], "whoami", root)
    common = list(options(whoami))
    text = INTRODUCTION.format(common="\n".join(common))
    for heading, names in cli.sections.items():
        text += f"\n## {heading}\n"
        for name in names:
            siblings: dict[str, list[str]] = {}
            for context in commands(cli.commands[name], name, root):
                text += section(context, common, siblings)
    return text


if __name__ == "__main__":
    PAGE.write_text(page(), "utf-8")
