"""Ends the maintenance and the scrubbing of the embedded logs that a test has left open.

A test abandons a log to simulate a killed writer. Unlike those of a killed process, its threads
survive. They would log errors 30 s later, and another test would capture these.

Logs that a fixture opens are left alone, because later tests may use them.
"""

import threading
from collections.abc import Generator
from typing import Any, Final

import pytest

_NAMES: Final = ("quorumlog-housekeeping", "quorumlog-scrub")
_STARTED: Final = pytest.StashKey[set[threading.Thread]]()


def _running() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name in _NAMES}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, Any, Any]:
    before = _running()
    try:
        return (yield)
    finally:
        item.stash[_STARTED] = _running() - before


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, Any, Any]:
    try:
        return (yield)
    finally:
        for thread in item.stash.get(_STARTED, set()):
            # A thread deletes its target when it ends.
            if target := getattr(thread, "_target", None):
                target.__self__._stop.set()
