from itertools import count

import pytest

import quorumlog
from quorumlog._shared.arrow import frames

_NUMBERS = count()


@pytest.fixture(scope="module")
def client():
    with quorumlog.connect("memory:") as connected:
        yield connected


@pytest.fixture
def consumer_of(client):
    """Returns a bounded consumer of a new topic, whose partition 1 has these batches."""

    def create(*batches, compression=None, **options):
        topic = f"t{next(_NUMBERS)}"
        client.create_topic(topic, partitions=2)
        with client.producer(topic, compression=compression) as producer:
            for batch in batches:
                producer.send_many(batch, partition=1)
        return client.consumer(topic, **{"follow": False, **options})

    return create


@pytest.fixture
def small_chunks(monkeypatch):
    """Each batch becomes a page and a record batch, and the first one decides the columns."""
    monkeypatch.setattr("quorumlog.log.format.page.PAGE_RECORDS", 1)
    monkeypatch.setattr(frames, "CHUNK_BYTES", 1)
    monkeypatch.setattr("quorumlog.client.consuming.consumer._TAKE_BYTES", 1)
    monkeypatch.setattr(frames, "SAMPLE_BYTES", 1)
