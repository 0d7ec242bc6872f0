"""Reads the tables that the benchmarks write into the README and the other pages."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]


def copy_pages(directory):
    """Copy the published pages into ``directory``, and return it."""
    for name in (
        "README.md",
        "docs/benchmarks.md",
        "docs/operations/capacity.md",
        "bench/RESULTS.md",
        "bench/peers/RESULTS.md",
    ):
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text((ROOT / name).read_text())
    return directory


def section_of(path, part):
    return re.search(f"<!-- {part} -->\n(.*)<!-- end of {part} -->", path.read_text(), re.DOTALL)[1]


def tables_of(text, title_columns=1):
    """Each as its cells by the titles of row and column, under the text in its corner."""
    for found in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
        titles, _, *rows = (
            [cell.strip() for cell in line.split("|")[1:-1]] for line in found.splitlines()
        )
        cells = {
            (*row[:title_columns], title): cell
            for row in rows
            for title, cell in zip(titles[title_columns:], row[title_columns:], strict=True)
        }
        yield titles[0], cells


def number_in(cell):
    return float(re.search(r"[\d,.]+", cell)[0].replace(",", ""))
