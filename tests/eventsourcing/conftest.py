import pytest


@pytest.fixture(autouse=True)
def settings(monkeypatch):
    """The library reads its settings from the environment. Logs are in memory."""
    monkeypatch.setenv("PERSISTENCE_MODULE", "quorumlog.eventsourcing")
    monkeypatch.setenv("QUORUMLOG_PATH", ":memory:")
    monkeypatch.delenv("QUORUMLOG_SERVER", raising=False)


@pytest.fixture
def on_disk(settings, tmp_path, monkeypatch):
    monkeypatch.setenv("QUORUMLOG_PATH", str(tmp_path))
