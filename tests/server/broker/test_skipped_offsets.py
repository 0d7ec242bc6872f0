"""The batches with which a recovery skips the lost offsets."""

from contextlib import closing
from itertools import product

from quorumlog._base.runtime.memory_disk import MemoryDisk
from quorumlog._base.runtime.system import SystemClock
from quorumlog.log.log import Log, LogConfig
from quorumlog.protocol.topic_config import TopicConfig
from quorumlog.replication.catch_up.generations import Generation, Loss
from quorumlog.server.control.takeovers import skip_lost_offsets
from quorumlog.server.partition.client_state import ClientState, loss_checkpoint


def new_log():
    return closing(Log.open(MemoryDisk(), "/log", LogConfig(), SystemClock()))


def test_a_partition_without_a_copy_continues_above_all_earlier_recoveries():
    for first, count in product([Loss.NEWEST, Loss.EVERYTHING], range(4)):
        generation = Generation(0)
        with new_log() as lost, new_log() as empty:
            for log, loss in [
                (lost, first),
                *[(lost, Loss.NEWEST)] * count,
                (empty, Loss.EVERYTHING),
            ]:
                generation = Generation.after(0, generation.first_index, loss)
                skip_lost_offsets(TopicConfig(), generation.number, 0, log, generation.first_term)
            assert empty.end_offset >= lost.end_offset + 30_000_000_000


def test_the_record_of_a_loss_comes_first_and_keeps_its_bytes():
    with new_log() as log:
        skip_lost_offsets(TopicConfig(), 2, 0, log, 1)
        first, *_ = log.batches(1)
    assert bytes(first.body) == b"QLC\x01\x02\x00\x94\x35\x77\x00\x00\x00\x00\x00lost 0"


def test_only_losses_that_overlap_are_joined():
    ends = {5: 100, 20: 120, 120: 300}
    state = ClientState(0, {loss_checkpoint(start): end for start, end in ends.items()})
    assert state.lost_offsets == [range(5, 120), range(120, 300)]
