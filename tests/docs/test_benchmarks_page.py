"""A reader can compare the tables of the benchmarks page, and measure each again."""

import re

from bench.markdown import part_of
from bench.parts import PUBLISHED
from bench.report import PAGE, PLACES_IN_PAGE
from docs.examples import ROOT

TEXT = (ROOT / PAGE).read_text("utf-8")
MACHINE = re.compile(r"(?:^|; )([^;\n]+, \d+ CPUs, \d+ GiB)", re.MULTILINE)


def test_all_tables_come_from_one_machine() -> None:
    machines = set(MACHINE.findall(TEXT))
    assert len(machines) == 1, "measure all parts of the page on one machine"
    assert [it for it in PLACES_IN_PAGE if not MACHINE.search(part_of(TEXT, it))] == []


def test_each_table_has_its_command() -> None:
    parts = re.findall(r"<!-- end of \w+ -->\n\nCommand: `make bench ONLY=(\w+)`", TEXT)
    assert len(parts) == len(PLACES_IN_PAGE)
    assert set(parts) <= set(PUBLISHED)
