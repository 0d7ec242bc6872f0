"""The programs in the last release's user docs run, and print what their page shows.

A page with an intended break runs with its upgrade steps applied, and fails without each of them.
"""

import re
import subprocess
import sys
import traceback
from pathlib import Path

import pytest

from compatibility.released_docs import EDITS, Edit, pages, upgraded
from docs import test_security_page, test_tutorial
from docs.command_lines import faults_in
from docs.examples import Example, examples
from docs.one_shell import check_page
from docs.reader import Reader, delete_topics, started_nodes
from docs.reader import home as home  # a fixture
from docs.reader import nodes as nodes  # a fixture
from docs.texts import texts_of

PORTS_OF_SHELL_PAGES = {
    "docs/start.md": test_tutorial.PORTS,
    "docs/operations/security.md": test_security_page.PORTS,
}
"""They start their own nodes."""
CLUSTER_PAGE = "docs/operations/cluster.md"
"""It removes a node."""

PAGES = [
    page for page, text in pages().items() if re.search("^```(python|console|sh)$", text, re.M)
]


class TolerantReader(Reader):
    def check_diagnostics(self, text: str) -> None:
        """A later release may add warnings and notes."""

    # Django and eventsourcing keep state in their process, and a page can run several times.
    def run_program(self, example: Example) -> str:
        if "eventsourcing" not in example.content:
            return super().run_program(example)
        subprocess.run([sys.executable, "-c", self.adapted(example.content)], check=True)
        return self.printed()

    def run_command(self, line: str) -> str:
        return super().run_command(f"command {line}" if " --django " in line else line)


@pytest.fixture
def follow(request, home, tmp_path, capfd, monkeypatch):
    """Returns a function that does what the text of a page shows."""

    def follow(page, text, *, needs_own_nodes):
        # This includes the commands that cannot run here.
        lines = [each for each in texts_of(page, text) if each.is_shell]
        faults = [fault for line in lines for fault in faults_in(line)]
        assert not faults, faults

        file = tmp_path / Path(page).name
        file.write_text(text, "utf-8")
        reader = TolerantReader(home, capfd)
        if page in PORTS_OF_SHELL_PAGES:
            monkeypatch.delenv("QUORUMLOG_SERVER")
            # The tutorial does not install this plugin, which prints a warning.
            monkeypatch.setenv("PYTEST_ADDOPTS", "-p no:asyncio")
            check_page(file, home, PORTS_OF_SHELL_PAGES[page], timeout_s=540)
        elif needs_own_nodes:
            with started_nodes(tmp_path) as cluster:
                reader.read(examples(file), tmp_path, cluster)
        else:
            data, cluster = request.getfixturevalue("nodes")
            delete_topics(cluster)
            reader.read(examples(file), data, cluster)

    return follow


@pytest.mark.parametrize("page", PAGES)
def test_a_page_works_after_its_upgrade_steps(page, follow):
    follow(page, upgraded(page), needs_own_nodes=page == CLUSTER_PAGE)


def check_fails(edit, text, follow, capfd):
    # An operator's page that fails halfway can leave settings of the cluster behind.
    is_for_operators = edit.page.startswith("docs/operations/")
    with pytest.raises(Exception) as caught:  # noqa: PT011 - the list names the error
        follow(edit.page, text, needs_own_nodes=is_for_operators)
    error = "".join(traceback.format_exception_only(caught.value))
    assert edit.error in error + capfd.readouterr().err


# An empty list would make pytest skip the test, which CI takes for a failure.
if EDITS:

    @pytest.mark.parametrize("edit", EDITS, ids=lambda edit: edit.page)
    def test_a_page_fails_without_an_upgrade_step(edit, follow, capfd):
        check_fails(edit, upgraded(edit.page, without=edit), follow, capfd)


BROKEN_PROGRAM = """
```python
import quorumlog

with quorumlog.connect("memory:") as client:
    client.make_topic("t")
```
"""
BROKEN_COMMAND = """
<!-- not run: it is only parsed -->
```sh
quorumlog topic make t
```
"""


@pytest.mark.parametrize(
    ("text", "edit"),
    [
        (BROKEN_PROGRAM, Edit("a.md", "make_topic", "AttributeError", new="create_topic")),
        (BROKEN_PROGRAM, Edit("a.md", "make_topic", "AttributeError")),
        (BROKEN_COMMAND, Edit("a.md", "topic make", "No such command", new="topic create")),
    ],
    ids=["program", "omitted program", "command"],
)
def test_a_break_is_noticed_and_so_is_one_that_does_not_occur(text, edit, follow, capfd):
    check_fails(edit, text, follow, capfd)
    with pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        check_fails(edit, edit.applied_to(text), follow, capfd)
