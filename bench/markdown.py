"""Writes and reads the Markdown of the published pages."""

import re
from collections.abc import Sequence


def markdown_table(titles: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """The lines of a table, each with its line end."""
    lines = [_row(titles), "|" + "---|" * len(titles), *map(_row, rows)]
    return "\n".join(lines) + "\n"


def markdown_list(items: Sequence[str]) -> str:
    return "".join(f"- {item}\n" for item in items)


def first_table(text: str) -> list[dict[str, str]]:
    """Its rows, each with its cells by the titles of the columns. Empty if there is no table."""
    found = re.search(r"(?:^\|.*\n)+", text, re.MULTILINE)
    if not found:
        return []
    titles, _, *rows = (
        [cell.strip() for cell in line.split("|")[1:-1]] for line in found[0].splitlines()
    )
    return [dict(zip(titles, row, strict=True)) for row in rows]


def part_of(page: str, part: str) -> str:
    """The text between the markers of ``part``."""
    return page.partition(f"<!-- {part} -->\n")[2].partition(f"<!-- end of {part} -->")[0]


def _row(cells: Sequence[str]) -> str:
    return f"| {' | '.join(cells)} |"
