"""docs/operations/monitoring.md promises that the names of its log events are stable."""

import re
from functools import cache
from pathlib import Path

import quorumlog
from docs.examples import ROOT
from upgrade.release import RELEASES, extract_source, source_of

PAGE = "docs/operations/monitoring.md"


@cache
def sources() -> str:
    package = Path(quorumlog.__file__).parent
    directories = [package, *(path for path in package.iterdir() if path.is_symlink())]
    return "".join(
        path.read_text("utf-8") for directory in directories for path in directory.rglob("*.py")
    )


def missing_events(tree: Path) -> list[str]:
    page = (tree / PAGE).read_text("utf-8")
    rows = re.findall(r"^\| `.*", page.partition("\n## Log events\n")[2], re.MULTILINE)
    events = {
        event
        for row in rows
        for cell in (row.split(" | ")[0], row.split(" | ")[-1])
        for event in re.findall(r"`([a-z]+_[a-z_]+)`", cell)
    }
    assert len(events) > 30
    return [event for event in sorted(events) if f'"{event}"' not in sources()]


def test_the_log_events_of_the_page_exist() -> None:
    assert missing_events(ROOT) == []


def test_the_log_events_of_the_last_release_exist(tmp_path: Path) -> None:
    commit = RELEASES[max(RELEASES)]
    source_of(commit)  # skips the test if the git history lacks the release
    extract_source(commit, tmp_path, PAGE)
    assert missing_events(tmp_path) == []
