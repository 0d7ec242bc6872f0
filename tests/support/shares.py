"""With ``--share=2/4``, pytest runs the second of four shares of the selected tests.

A hash of its id assigns a test to a share, so the test stays there when other tests are added.
"""

import argparse
import hashlib
import re
from dataclasses import dataclass
from typing import Any, Final

import pytest

IN_EVERY_SHARE: Final = re.compile(r"tests/kafka/(?!.*takes_turns)|tests/upgrade/.*0[._]4")
"""These tests do not take turns: the Kafka port, and upgrades from the last release. A very long
test of the port has ``takes_turns`` in its id."""

_LEFT_OUT = pytest.StashKey[int]()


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
        if IN_EVERY_SHARE.match(test_id):
            return True
        digest = hashlib.sha256(test_id.encode()).digest()
        return int.from_bytes(digest) % self.count + 1 == self.number


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--share", type=Share.parse, metavar="K/N", help="Run only share K of N of the tests."
    )


# Last, so that only tests are counted which the markers have selected.
@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    share = config.getoption("share")
    if share is None:
        return
    left_out = [item for item in items if not share.includes(item.nodeid)]
    items[:] = [item for item in items if share.includes(item.nodeid)]
    config.hook.pytest_deselected(items=left_out)
    config.stash[_LEFT_OUT] = len(left_out)
    if hasattr(config, "workeroutput"):
        config.workeroutput["left_out"] = len(left_out)


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """With several workers, only they collect the tests. One that has crashed reports nothing."""
    output = getattr(node, "workeroutput", {})
    if "left_out" in output:
        node.config.stash[_LEFT_OUT] = output["left_out"]


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if _LEFT_OUT in config.stash:
        share = config.getoption("share")
        terminalreporter.write_line(
            f"share {share.number} of {share.count}: "
            f"{config.stash[_LEFT_OUT]} tests are left to the other shares"
        )
