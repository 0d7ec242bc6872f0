"""Documents link to files and headings that exist."""

import re
from pathlib import Path

import pytest

from docs.examples import ROOT, examples

DOCS = ROOT / "docs"
INDEX = DOCS / "README.md"
PAGES = [
    *sorted(ROOT.glob("*.md")),
    ROOT / "examples" / "orders" / "README.md",
    *sorted(ROOT.glob("*/README.md")),
    *sorted((ROOT / "bench").rglob("RESULTS.md")),
    *sorted((ROOT / "src").rglob("README.md")),
    *sorted(DOCS.rglob("*.md")),
]


def anchors(page: Path) -> set[str]:
    """Those that GitHub gives to the headings."""
    text = re.sub(r"^```.*?^```", "", page.read_text("utf-8"), flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", each.lower()).replace(" ", "-") for each in headings}


def links(page: Path) -> list[str]:
    return re.findall(r"\]\(([^)\s]+)\)", page.read_text("utf-8"))


@pytest.fixture(scope="module")
def files() -> str:
    """The paths of all files of the repository, one a line."""
    folders = [path for path in ROOT.iterdir() if path.is_dir() and not path.name.startswith(".")]
    paths = [*ROOT.iterdir(), *(path for folder in folders for path in folder.rglob("*.*"))]
    return "".join(f"/{path.relative_to(ROOT)}\n" for path in paths)


def test_the_index_lists_every_page_once() -> None:
    pages = [str(page.relative_to(DOCS)) for page in DOCS.rglob("*.md") if page != INDEX]
    listed = [link for link in links(INDEX) if not link.startswith("../")]
    assert sorted(listed) == sorted(pages)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_somewhere(page: Path) -> None:
    for link in links(page):
        if "://" not in link:
            file, _, anchor = link.partition("#")
            target = page.parent / file if file else page
            assert target.exists(), link
            assert not anchor or anchor in anchors(target), link


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_files_that_a_page_names_exist(page: Path, files: str) -> None:
    named = re.findall(r"`([\w/.-]+\.(?:py|proto|sh|md))`", page.read_text("utf-8"))
    files += "".join(f"/{each.file}\n" for each in examples(page) if each.file)
    assert [name for name in named if f"/{name}\n" not in files] == []
