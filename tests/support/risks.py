"""Gives the marker ``core`` to the tests of ``make test``, by the harm that a bug would do.

``make thorough`` runs all others, and CI runs those that are not ``slow`` at every commit.
``make test`` should take less than five minutes on two cores, so an addition to these lists needs
a look at ``make pytest PYTEST_FLAGS=--durations=30``. A path is the beginning of a test's id.
"""

from typing import Final

import pytest

DATA_SAFETY: Final = (
    # Crashes, corruption, full disks, and the golden files.
    "log/",
    # Raft and the journal.
    "replication/",
    # The main seeds of each simulator, and a sample of the accidents.
    "sim/",
    "year/",
    # The state that is built from a log: producers, transactions, keys.
    "partition/",
    "broker/test_deposed_leader.py",
    "tables/",
    "backups/test_committed_records.py",
    "backups/test_consistent_restore.py",
    # The data of earlier releases.
    "upgrade/test_released_",
    "upgrade/test_stored_formats.py",
    # Power cuts under a directory, and real nodes that are killed.
    "local/test_crashes.py",
    "cluster/test_chaos.py",
    "cluster/test_three_nodes.py",
)
"""A bug here loses or corrupts data. All tests run, also the ``long`` ones."""

MAIN_PATHS: Final = (
    "api/reading/",
    "api/writing/",
    "backups/",
    "metadata/",
    "cleaning/",
    "client/consuming/",
    "client/producing/",
    "embedded/",
    "eventstore/",
    "kafka/test_clients.py",
    "kafka/test_producers.py",
    "local/test_contract.py",
    "node/test_identity.py",
    "protocol/",
    "runtime/",
    # These are cheap, and a change anywhere can break them.
    "docs/test_examples.py",
    "docs/test_generated_pages.py",
    "docs/test_links.py",
    "harness/",
    "upgrade/test_surface.py",
)
"""A bug here affects most users. The tests that are not ``long`` run. Of each file in neither
list, only the first such test that starts no node process runs."""

_SAMPLED_FILES = pytest.StashKey[set[str]]()


def is_core(test_id: str, markers: set[str], sampled_files: set[str]) -> bool:
    """Call this for the tests in their order. It adds to ``sampled_files``."""
    path = test_id.removeprefix("tests/")
    if markers & {"slow", "mutants"}:
        return False
    if path.startswith(DATA_SAFETY):
        return True
    if "long" in markers:
        return False
    if path.startswith(MAIN_PATHS):
        return True
    if "cluster" in markers:
        return False
    file = path.partition("::")[0]
    is_first = file not in sampled_files
    sampled_files.add(file)
    return is_first


def pytest_itemcollected(item: pytest.Item) -> None:
    markers = {marker.name for marker in item.iter_markers()}
    if is_core(item.nodeid, markers, item.config.stash.setdefault(_SAMPLED_FILES, set())):
        item.add_marker(pytest.mark.core)
