"""docs/reference/python-api.md has every public name."""

import re

import quorumlog
from docs.examples import ROOT
from tools.python_api import FIRST_NAMES, OVERVIEW, exported, sections, subjects


def test_the_reference_and_the_package_begin_with_the_same_twelve_names():
    heading, names = next(iter(sections().items()))
    assert (heading, len(set(names))) == (FIRST_NAMES, 12)
    assert set(names) <= set(exported())
    items = " ".join(re.findall(r"^- (.*?):", quorumlog.__doc__, re.MULTILINE))
    assert [f"quorumlog.{name}" for name in re.findall(r"\w+", items)] == names


def test_the_manual_imports_only_packages_that_the_reference_calls_public():
    public = set(re.findall(r"`(quorumlog[\w.]*)`", (ROOT / OVERVIEW).read_text("utf-8")))
    parts = [ROOT / "docs", *(ROOT / "docs" / part for part in ("guides", "operations"))]
    manual = "\n".join(page.read_text("utf-8") for part in parts for page in part.glob("*.md"))
    imported = set(re.findall(r"^ *(?:from|import) (quorumlog(?:\.\w+)*)\b", manual, re.MULTILINE))
    assert imported - public == set()


def test_the_reference_has_every_public_name_once():
    values = exported()
    listed = [name for names in subjects().values() for name in names]
    assert len(listed) == len(set(listed))
    described = {id(values[name]) for name in listed}  # some classes have two names
    assert [name for name, value in values.items() if id(value) not in described] == []
