"""The user docs of the last release, and the list of their intended breaks."""

import re
import tempfile
import tomllib
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from upgrade.release import RELEASES, extract_source

COMMIT: Final = RELEASES[max(RELEASES)]

_USER_DOCS: Final = (
    "README.md",
    "docs/start.md",
    "docs/guides",
    "docs/operations",
    "docs/reference/grpc.md",  # gRPC has no other guide
)


@dataclass(frozen=True)
class Edit:
    """What an upgrade step changes in the programs of one page.

    Attributes:
        new: None if the step cannot be shown. The block that has ``old`` is then not run.
        error: a part of the error with which the page fails without this edit.
    """

    page: str
    old: str
    error: str
    new: str | None = None

    def applied_to(self, text: str) -> str:
        assert self.old in text, f"{self.page} does not have {self.old!r}"
        if self.new is not None:
            return text.replace(self.old, self.new)
        fence = text.rindex("\n```", 0, text.index(self.old)) + 1
        return f"{text[:fence]}<!-- not run: an intended break -->\n{text[fence:]}"


@dataclass(frozen=True)
class Break:
    """An entry of ``breaks.toml``."""

    step: str
    names: list[str]
    edits: list[Edit]


def _break_of(step: str, names: Iterable[str] = (), edit: Iterable[dict] = ()) -> Break:
    return Break(step, list(names), [Edit(**each) for each in edit])


_LIST: Final = tomllib.loads(Path(__file__).with_name("breaks.toml").read_text("utf-8"))
BREAKS: Final = [_break_of(**each) for each in _LIST.get("break", ())]
EDITS: Final = [edit for each in BREAKS for edit in each.edits]


@cache
def pages() -> dict[str, str]:
    """The text of each page, by its path in the repository."""
    with tempfile.TemporaryDirectory() as directory:
        extract_source(COMMIT, Path(directory), *_USER_DOCS)
        return {
            path.relative_to(directory).as_posix(): path.read_text("utf-8")
            for path in sorted(Path(directory).rglob("*.md"))
        }


def upgraded(page: str, without: Edit | None = None) -> str:
    """The text of ``page`` after its edits."""
    text = pages()[page]
    for edit in EDITS:
        if edit.page == page and edit is not without:
            text = edit.applied_to(text)
    return text


def upgrade_steps(changelog: str) -> str:
    """That section of the newest release, or an empty text."""
    newest = changelog.split("\n## ")[1]
    found = re.search(r"^### Upgrade steps$(.*?)(?=^### |\Z)", newest, re.MULTILINE | re.DOTALL)
    return found[1] if found else ""
