"""The Python and shell examples of the manual run, and print what their page shows.

The examples of a page run in order, in one directory, and use nodes that the tests start.
"""

import re
import shutil
from pathlib import Path

import pytest

from docs.examples import PAGES, ROOT, STATIC, examples
from docs.reader import Reader, delete_topics, started_nodes
from docs.reader import home as home  # a fixture
from docs.reader import nodes as nodes  # a fixture
from quorumlog.testing import Cluster

pytestmark = pytest.mark.cluster

CLUSTER_PAGE = ROOT / "docs" / "operations" / "cluster.md"
"""It removes a node, so it has a cluster of its own."""

SHELL_PAGES = [ROOT / "docs" / "operations" / "security.md", ROOT / "docs" / "start.md"]
"""They start their own nodes, so their tests run them with one_shell.py."""

OTHER_PAGES = [it for it in PAGES if examples(it) and it not in (CLUSTER_PAGE, *SHELL_PAGES)]


@pytest.fixture
def reader(home: Path, capfd: pytest.CaptureFixture[str]) -> Reader:
    return Reader(home, capfd)


def test_every_block_is_found() -> None:
    for page in PAGES:
        fences = re.findall(r"^ *```(\w+)$", page.read_text("utf-8"), re.MULTILINE)
        assert len(examples(page)) == len([each for each in fences if each not in STATIC]), page


@pytest.mark.parametrize(
    "page",
    [pytest.param(it, marks=[] if it.stem == "README" else pytest.mark.slow) for it in OTHER_PAGES],
    ids=lambda page: page.stem,
)
def test_the_examples_of_a_page_run(
    page: Path, nodes: tuple[Path, Cluster], reader: Reader
) -> None:
    if "\n$ curl " in page.read_text("utf-8") and not shutil.which("curl"):
        pytest.skip("needs curl")
    data, cluster = nodes
    delete_topics(cluster)
    reader.read(examples(page), data, cluster)


@pytest.mark.slow
def test_the_examples_on_managing_a_cluster_run(tmp_path: Path, reader: Reader) -> None:
    with started_nodes(tmp_path) as cluster:
        reader.read(examples(CLUSTER_PAGE), tmp_path, cluster)
