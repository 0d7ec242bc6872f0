"""A leader of release 0.2 delivers each record whose state this release has written."""

import os
import pickle
import subprocess
import sys
from random import Random

import pytest

from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.state import TableState
from quorumlog.protocol.group_keys import QueueSettings, Source
from quorumlog.protocol.pending_jobs import IS_SCHEDULED, Content, Pending
from quorumlog.server.groups.control import rows_of
from quorumlog.server.groups.queue_state import QueueState
from upgrade.release import RELEASE_0_2, source_of

SOURCE = Source("t", 1, 0)

LEADER = """
import pickle, sys
from quorumlog.groups.keys import QueueSettings, Source
from quorumlog.groups.queue_state import QueueState
from quorumlog.tables.changes import Changes
from quorumlog.tables.state import TableState

changes, state, delivered = Changes(TableState(), 0), QueueState("t", QueueSettings()), {}
changes.begin()
for key, value in pickle.load(sys.stdin.buffer).items():
    changes.write(key.encode(), value)
state.add_lane(changes.state, Source("t", 1, 0))
for now_ms in range(100):
    state.pass_time(now_ms, now_ms)
    for record in state.deliver(2, 1, 1000, now_ms):
        delivered[record.offset] = now_ms, record.attempts
pickle.dump((delivered, sorted(each.offset for each in state.held[1])), sys.stdout.buffer)
"""


@pytest.mark.long
def test_chunks_with_delayed_and_other_records_mean_the_same_to_release_0_2() -> None:
    rng, changes, state = Random(1), Changes(TableState(), 0), QueueState("t", QueueSettings())
    list(state.add_lane(changes.state, SOURCE))
    expected, held = {}, []
    for offset in range(300):
        due_ms = rng.choice((0, rng.randrange(1, 100)))
        record = Pending(SOURCE, offset, IS_SCHEDULED if due_ms else 0, 0, 1, 0, due_ms=due_ms)
        record.content, expected[offset] = Content(b"", 0), (due_ms, 1)
        state.lanes[SOURCE].fresh.append(record)
    for record in state.deliver(1, 1, 1000, 0):
        if rng.random() < 0.3:
            held.append(record.offset)
            del expected[record.offset]
        else:
            due_ms = rng.choice((0, rng.randrange(1, 100)))
            state.release(record, due_ms, "")
            expected[record.offset] = due_ms, 2
    changes.begin()
    state.write(changes)

    done = subprocess.run(
        [sys.executable, "-c", LEADER],
        input=pickle.dumps({key: row.value for key, row in rows_of(changes.state, "")}),
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(source_of(RELEASE_0_2))},
        check=True,
    )
    assert pickle.loads(done.stdout) == (expected, held)
