"""What the new leader of an ordered queue does before its first delivery."""

import pytest

from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.state import TableState
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.pending_jobs import CHUNK, Pending, encode_chunk
from quorumlog.server.groups import key_order, queue_state
from quorumlog.server.groups.queue_state import QueueState

SOURCE = keys.Source("t", 1, 0)
CHUNKS, KEYS = 70, 50
JOBS = CHUNKS * CHUNK


@pytest.mark.parametrize("sorted_at_once", [1000, JOBS])
def test_jobs_that_wait_for_their_keys_are_decoded_at_their_turn(monkeypatch, sorted_at_once):
    monkeypatch.setattr(queue_state, "MAX_PENDING", sorted_at_once)
    monkeypatch.setattr(key_order, "_STEP_RECORDS", 700)
    changes = Changes(TableState(), 0)
    changes.begin()
    changes.write(f"{keys.POSITION}{SOURCE}".encode(), b"%d" % JOBS)
    jobs = [Pending(SOURCE, offset, 0, 0, 1, 1 + offset % KEYS) for offset in range(JOBS)]
    for chunk in range(CHUNKS):
        value = encode_chunk(jobs[chunk * CHUNK :][:CHUNK])
        changes.write(f"{keys.PENDING}{SOURCE}/{chunk}".encode(), value)

    for first in range(0, JOBS, KEYS):
        if first % 1000 == 0:
            queue = QueueState("t", keys.QueueSettings(ordered=True))
            list(queue.add_lane(changes.state, SOURCE))
            assert len(queue.lanes[SOURCE].chunks) <= 2
            assert queue.lanes[SOURCE].count == JOBS - first
        given = queue.deliver(1, 1, JOBS, 0)
        assert [job.offset for job in given] == list(range(first, JOBS)[:KEYS])
        for job in given:
            queue.accept(job)
        queue.write(changes)
    assert changes.state.keys.count_with(keys.PENDING.encode()) == 0
