"""A garbage collection stops the node for a time that grows with the objects that it visits."""

import gc

from quorumlog._shared.tables.rows import Row
from quorumlog._shared.tables.state import TableState


def test_the_garbage_collector_visits_neither_rows_nor_tombstones():
    def visited():
        gc.collect()
        return len(gc.get_objects())

    state, before = TableState(), visited()
    for offset in range(20_000):
        state.set(b"%d" % offset, Row(b"v" if offset % 2 else None, offset, 1, 1, 0, 0, 0, 0))
    assert visited() - before < 2000
    assert (state.rows[b"7"].offset, state.newest(b"8").value) == (7, None)
