from collections.abc import Iterator
from pathlib import Path

import pytest

from quorumlog import open_event_store
from quorumlog.eventstore import EventStore


@pytest.fixture
def store() -> Iterator[EventStore]:
    with open_event_store(None) as opened:
        yield opened


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """The SQLite file of the read model."""
    return tmp_path / "views.db"


@pytest.fixture(autouse=True)
def _without_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog.projections.projection_loop._FIRST_DELAY_S", 0.0)
    monkeypatch.setattr("quorumlog.projections.projection_loop._POLL_S", 0.01)
