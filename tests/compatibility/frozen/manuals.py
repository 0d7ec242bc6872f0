"""The code in the manuals of the releases before the last one runs, and prints what its page shows.

A page runs only if it has a program or a command that no later release has.
"""

import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from compatibility.releases import COMMITS, LAST
from docs.examples import Example, examples
from docs.reader import Reader, delete_topics
from docs.reader import home as home  # a fixture
from docs.reader import nodes as nodes  # a fixture
from upgrade.release import extract_source

NOT_RUN: Final = (
    "docs/internals/",  # Their commands are for the repository.
    "docs/decisions/",
    "docs/start.md",  # The last release has the same calls and flags, and each run takes minutes.
    "docs/operations/upgrade.md",  # It takes the feature level of its release for the newest one.
    # These remove nodes, and show reworded messages. The last release has the same steps.
    "docs/cluster.md",
    "docs/operations/cluster.md",
    # Release 0.1 did not yet mark what cannot run, such as commands for topics that do not exist.
    "docs/checkpoints.md",
    "docs/retention.md",
)


class TolerantReader(Reader):
    def check_diagnostics(self, text: str) -> None:
        """A later release may add warnings and notes."""

    # Django and eventsourcing keep state in their process, and each release has the same names.
    def run_program(self, example: Example) -> str:
        if "eventsourcing" in example.content:
            subprocess.run([sys.executable, "-c", self.adapted(example.content)], check=True)
            return self.printed()
        printed = super().run_program(example)
        assert printed or example.page.parts[0] != "0.1", example  # its pages show no output
        return printed

    def run_command(self, line: str) -> str:
        return super().run_command(f"command {line}" if " --django " in line else line)


def programs_of(page: Path) -> Iterator[Example]:
    for example in examples(page):
        is_fragment = example.content.startswith("gossip = await")  # unmarked in release 0.1
        if not (is_fragment or re.search(r"^(\$ )?make ", example.content, re.MULTILINE)):
            # Release 0.2 shows one call of `on_assigned`, but partitions can arrive in several.
            is_race = (example.output or "").startswith("assigned 4\n")
            yield replace(example, output=None) if is_race else example


def code_of(example: Example) -> list[str]:
    if not example.is_run:
        return []
    if example.language == "python":
        return [example.content]
    return [command for command, _ in example.commands]


def pages_with_own_code() -> Iterator[object]:
    seen: set[str] = set()
    for release, commit in COMMITS.items():
        with tempfile.TemporaryDirectory() as directory:
            tree = Path(directory)
            extract_source(commit, tree, "README.md", "docs/*.md")
            for page in sorted(tree.rglob("*.md")):
                name = page.relative_to(tree)
                if name.as_posix().startswith(NOT_RUN):
                    continue
                programs = [replace(it, page=release / name) for it in programs_of(page)]
                code = {each for program in programs for each in code_of(program)}
                if release != LAST and code - seen:
                    yield pytest.param(programs, id=f"{release.replace('.', '_')}-{page.stem}")
                seen |= code


@pytest.mark.cluster
@pytest.mark.parametrize("programs", list(pages_with_own_code()))
def test_the_code_of_a_page_runs(programs, nodes, home, capfd):
    data, cluster = nodes
    delete_topics(cluster)
    TolerantReader(home, capfd).read(programs, data, cluster)
