"""Fixtures for the tests of Kafka's protocol."""

import pytest

from quorumlog.server.kafka.groups import limits as group_limits


@pytest.fixture(params=["own", pytest.param("shared", marks=pytest.mark.long)])
def either_store(request, monkeypatch):
    """Run a test with a new group in a table of its own, and in the shared table. Its first member
    does not wait for others."""
    monkeypatch.setattr(group_limits, "INITIAL_DELAY_MS", 0)
    if request.param == "shared":
        monkeypatch.setattr(group_limits, "MAX_OWN_TABLES", 0)
