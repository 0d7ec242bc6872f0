"""The list of commands in ``quorumlog --help``: under headings, and the most needed ones first.

Click lists commands in alphabetical order, in which ``backup`` and ``can-i`` come long before
``dev`` and ``produce``. ``main.py`` has the headings, and tools/command_line_page.py gives the page
of the manual the same order.
"""

from functools import cached_property
from typing import Final

import click

_MARGINS: Final = 6
"""The columns of a line that click keeps free around the name of a command."""


class CommandsByPurpose(click.Group):
    """A group of commands whose help lists them under headings, in the order of their addition."""

    @cached_property
    def sections(self) -> dict[str, list[str]]:
        """The names of the commands under each heading."""
        return {}

    def add_section(self, heading: str, *commands: click.Command) -> None:
        """Add ``commands``, and list them under ``heading``."""
        for command in commands:
            self.add_command(command)
        self.sections[heading] = [str(command.name) for command in commands]

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        # Click aligns each list by itself. Names of one width align the texts of all lists.
        name_width = max(len(name) for name in self.commands)
        text_width = formatter.width - name_width - _MARGINS
        for heading, names in self.sections.items():
            rows = [
                (name.ljust(name_width), self.commands[name].get_short_help_str(text_width))
                for name in names
            ]
            with formatter.section(heading):
                formatter.write_dl(rows)
