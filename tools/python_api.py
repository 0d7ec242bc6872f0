"""The pages of the Python reference, which mkdocstrings fills with signatures and docstrings.

``docs/reference/python-api.md`` lists the public names by subject. Each subject gets a page.
"""

import re
from importlib import import_module
from pathlib import Path
from typing import Any, Final

OVERVIEW: Final = "docs/reference/python-api.md"
FIRST_NAMES: Final = "The names that most programs need"
"""The heading of the section that repeats names of the subjects. It gets no page of its own."""
PACKAGES: Final = (
    "",
    ".coordination",
    ".eventstore",
    ".outbox",
    ".projections",
    ".testing",
    ".tracing",
)

# A table of the overview has the heading "name in `PACKAGE`", and names in its first column.
_NAMES_CELL: Final = re.compile(r"^\| `[^|]*", re.MULTILINE)
_NAME: Final = re.compile(r"`(\w+)`")
_PACKAGE_OR_NAMES: Final = re.compile(
    rf"^\| name in `([\w.]+)`|{_NAMES_CELL.pattern}", re.MULTILINE
)


def exported() -> dict[str, Any]:
    """Return all public names with their packages, and their values."""
    modules = [import_module(f"quorumlog{package}") for package in PACKAGES]
    return {
        f"{module.__name__}.{name}": getattr(module, name)
        for module in modules
        for name in module.__all__
        if name != "__version__"
    }


def linked_overview() -> str:
    """Return the overview with a link from each name to its description."""
    package = ""

    def link(match: re.Match[str]) -> str:
        nonlocal package
        cell, package_of_heading = match[0], match[1]
        if package_of_heading:
            package = package_of_heading
            return cell
        return _NAME.sub(rf"[`\1`][{package}.\1]", cell)

    return _PACKAGE_OR_NAMES.sub(link, (Path(__file__).parents[1] / OVERVIEW).read_text("utf-8"))


def sections() -> dict[str, list[str]]:
    """Return the full names in the tables of each section of the overview, by its heading."""
    names_by_heading = {}
    for section in linked_overview().split("\n## "):
        if names := re.findall(r"`\]\[([\w.]+)\]", section):
            names_by_heading[section.partition("\n")[0]] = names
    return names_by_heading


def subjects() -> dict[str, list[str]]:
    """Return the names of each subject. The overview does not list the errors."""
    names_by_subject = sections()
    del names_by_subject[FIRST_NAMES]
    names_by_subject["Errors"] = [
        name
        for name, value in exported().items()
        if isinstance(value, type) and issubclass(value, BaseException)
    ]
    return names_by_subject


def pages() -> dict[str, str]:
    """Return the path and the text of the page of each subject."""
    return {
        f"docs/reference/python/{subject.lower().replace(' ', '-')}.md": f"# {subject}\n"
        + "".join(f"\n::: {name}\n" for name in names)
        for subject, names in subjects().items()
    }
