"""With ``--share=2/4``, pytest runs the second of four shares of the selected tests.

A hash of its id assigns a test to a share, so the test stays there when other tests are added.
``--add-changed`` adds tests of the packages that have changed, as ``changes.py`` chooses them.
With ``--share-only-long``, only the tests take turns that ``risks.takes_turns`` names.
"""

import argparse
import hashlib
import re
import subprocess
from collections import Counter
from dataclasses import dataclass
from fractions import Fraction
from typing import Any, Final

import pytest

from support import changes, risks

IN_EVERY_SHARE: Final = re.compile(r"tests/upgrade/.*0[._]8")
"""Upgrades from the last release do not take turns."""
_TASK_FACTORIES: Final = re.compile(r"tests/.*/test_task_factories\.py")
"""Neither do these, because Python 3.11 skips those with eager tasks."""

_WEIGHTS = pytest.StashKey[dict[str, Fraction]]()
_COMMIT = pytest.StashKey[str]()
_SUMMARY = pytest.StashKey[list[str]]()


@dataclass(frozen=True)
class Share:
    """One of ``count`` parts of all tests. ``number`` counts from 1."""

    number: int
    count: int

    @classmethod
    def parse(cls, text: str) -> "Share":
        match = re.fullmatch(r"(\d+)/(\d+)", text)
        if match is None or not 1 <= int(match[1]) <= int(match[2]):
            raise argparse.ArgumentTypeError(f"must be K/N with K from 1 to N, not {text!r}")
        return cls(int(match[1]), int(match[2]))

    def includes(self, test_id: str) -> bool:
        if IN_EVERY_SHARE.match(test_id) or _TASK_FACTORIES.match(test_id):
            return True
        digest = hashlib.sha256(test_id.encode()).digest()
        return int.from_bytes(digest) % self.count + 1 == self.number


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--share", type=Share.parse, metavar="K/N", help="Run only share K of N of the tests."
    )
    parser.addoption(
        "--share-only-long",
        action="store_true",
        help="Divide only the long tests outside data safety and the main paths. Run all others.",
    )
    parser.addoption(
        "--add-changed",
        action="store_true",
        help="Add tests of changed packages to the share, within a budget.",
    )
    parser.addoption(
        "--changed-since",
        metavar="COMMIT",
        help=f"The base for --add-changed. Default: the last {changes.RECENT_COMMITS} commits.",
    )


def pytest_configure(config: pytest.Config) -> None:
    if not config.getoption("add_changed"):
        return
    try:
        base = config.getoption("changed_since")
        config.stash[_WEIGHTS] = changes.changed_folders(config.rootpath, base)
        config.stash[_COMMIT] = changes.git(config.rootpath, "rev-parse", "HEAD").strip()
    except subprocess.CalledProcessError as error:
        raise pytest.UsageError(f"--add-changed cannot read the history: {error.stderr}") from None


# Last, so that only tests are counted which the markers have selected.
@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    share = config.getoption("share")
    if share is None:
        return
    others = {item.nodeid for item in items if not share.includes(item.nodeid)}
    if config.getoption("share_only_long"):
        others &= {item.nodeid for item in items if risks.takes_turns(item)}
    summary = []
    if _WEIGHTS in config.stash:
        weights = config.stash[_WEIGHTS]
        added = changes.choose(others, weights, config.stash[_COMMIT])
        others -= added
        summary = _describe_changed(added, others, weights)
    summary.append(
        f"share {share.number} of {share.count}: {len(others)} tests are left to the other shares"
    )
    config.hook.pytest_deselected(items=[item for item in items if item.nodeid in others])
    items[:] = [item for item in items if item.nodeid not in others]
    config.stash[_SUMMARY] = summary
    if hasattr(config, "workeroutput"):
        config.workeroutput["share_summary"] = summary


def _describe_changed(added: set[str], others: set[str], weights: dict[str, Fraction]) -> list[str]:
    ran = Counter(map(changes.folder_of, added))
    omitted = Counter(map(changes.folder_of, others))
    return [
        f"changed packages: {len(added)} tests are added, for an estimated "
        f"{sum(map(changes.estimate_s, added))} s of a budget of {changes.BUDGET_S} s",
        *(
            f"  {folder}: {ran[folder]} added, {omitted[folder]} did not fit"
            for folder in sorted(weights)
            if ran[folder] or omitted[folder]
        ),
    ]


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """With several workers, only they collect the tests. One that has crashed reports nothing."""
    output = getattr(node, "workeroutput", {})
    if "share_summary" in output:
        node.config.stash[_SUMMARY] = output["share_summary"]


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    for line in config.stash.get(_SUMMARY, []):
        terminalreporter.write_line(line)
