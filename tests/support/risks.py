"""Gives the marker ``core`` to the tests of ``make test``, by the harm that a bug would do.

``make thorough`` runs all others, and CI lets the ``slow`` and some ``long`` ones take turns.
``make pytest`` should take less than three minutes on two cores, so an addition to these lists
needs a look at ``make pytest PYTEST_FLAGS=--durations=30``. Each entry is the beginning of a path.
"""

from pathlib import Path
from typing import Final

import pytest

FAULTS: Final = (
    # Crashes under a log, the journal and a directory.
    "log/test_crash.py",
    "replication/journal/",
    "local/test_crashes.py",
    # The main seeds of Raft groups and of whole clusters.
    "replication/test_lockstep.py",
    "sim/test_simulation.py",
    # A leader that is cut off, and real nodes that are killed.
    "server/broker/test_deposed_leader.py",
    "cluster/test_chaos.py",
    "cluster/test_three_nodes.py",
)
"""These search for lost data under faults. Only here the ``long`` tests run too."""

DATA_SAFETY: Final = (
    *FAULTS,
    # Corruption, full disks, the golden files, and Raft.
    "log/",
    "replication/",
    # The state that is built from a log: producers, transactions, keys.
    "server/partition/",
    "_shared/tables/",
    "backups/test_consistent_restore.py",
    # The data of earlier releases.
    "upgrade/test_released_",
    "upgrade/test_stored_formats.py",
)
"""A bug here loses or corrupts data."""

MAIN_PATHS: Final = (
    "api/reading/test_record_streams.py",
    "api/writing/",
    "backups/cluster/test_restoring.py",
    "server/cleaning/test_compaction.py",
    "server/cleaning/test_retention.py",
    "cli/records/test_produce_and_consume.py",
    "client/consuming/test_checkpoints.py",
    "client/consuming/test_consumer.py",
    "client/consuming/test_finished_records.py",
    "client/producing/test_outcomes.py",
    "client/producing/test_producer.py",
    "embedded/test_embedded.py",
    "eventstore/test_aggregates.py",
    "eventstore/test_streams.py",
    "eventstore/test_subscriptions.py",
    "server/kafka/test_clients.py",
    "local/test_contract.py",
    "server/metadata/",
    "server/node/test_identity.py",
    # These are cheap, and a change anywhere can break them.
    "docs/test_examples.py",
    "docs/test_generated_pages.py",
    "docs/test_links.py",
    "harness/test_risks.py",
)
"""A bug here affects most users."""


def is_core(test_id: str, markers: set[str]) -> bool:
    if markers & {"slow", "mutants"}:
        return False
    paths = FAULTS if "long" in markers else DATA_SAFETY + MAIN_PATHS
    return test_id.removeprefix("tests/").startswith(paths)


def takes_turns(item: pytest.Item) -> bool:
    """Whether CI may leave this test to another commit, although it is not ``slow``."""
    return item.get_closest_marker("long") is not None and not is_core(item.nodeid, set())


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """``-m core`` does not even import the other files. None leaves the decision to pytest."""
    if config.getoption("markexpr") != "core" or not collection_path.match("test_*.py"):
        return None
    path = collection_path.relative_to(config.rootpath).as_posix()
    return None if is_core(path, set()) else True


def pytest_itemcollected(item: pytest.Item) -> None:
    if is_core(item.nodeid, {marker.name for marker in item.iter_markers()}):
        item.add_marker(pytest.mark.core)
