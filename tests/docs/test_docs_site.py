"""The pages from which `make docs` builds the site. The generator itself is not needed here."""

from pathlib import Path

import pytest

from docs.test_links import links
from tools.docs_site import ROOT, sections, write_pages


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="git lists the files: use a clone")
def test_links_to_source_files_and_directories_lead_to_their_pages(tmp_path: Path) -> None:
    write_pages(tmp_path)
    page = tmp_path / "docs" / "operations" / "durability.md"
    targets = [page.parent / link.partition("#")[0] for link in links(page)]
    assert tmp_path / "docs/operations/../../tests/log/test_crash.py.md" in targets
    assert tmp_path / "docs/operations/../../tests/sim/index.md" in targets
    assert all(target.exists() for target in targets)


def test_the_navigation_has_the_sections_of_the_index() -> None:
    assert '  { "Reference" = ["docs/reference/' in sections()
