"""The start of a partition's log: the command, its effect on the state, and both formats."""

import struct
import zlib
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fuzz.tiering_targets import CATALOG
from quorumlog.errors import (
    DuplicateSequence,
    InvariantViolation,
    ProducerForgotten,
    ProtocolError,
)
from quorumlog.log.format.batch import Batch, Draft, Kind
from quorumlog.replication.state_machine import WHOLE_LOG, LogStart
from quorumlog.server.partition.client_state import EMPTY
from quorumlog.server.partition.client_state_commands import (
    ClientStateCommand,
    ForgetCheckpoint,
    RaiseFence,
    SetCheckpoint,
    client_state_draft,
)
from quorumlog.server.partition.compaction_state import NOT_COMPACTED
from quorumlog.server.partition.machine import PartitionMachine
from quorumlog.server.partition.producer_snapshot import (
    MAX_TABLE_BYTES,
    REMEMBERED_BATCHES,
    join_entries,
    with_batch,
)
from quorumlog.server.partition.producers import Duplicate, ProducerMemory, ProducerTable
from quorumlog.server.partition.snapshot import PartitionState
from quorumlog.server.partition.start_command import StartCommand, sized
from quorumlog.types import Index, Offset


class History:
    """A log whose batches are committed at once, and the state machine that applied them."""

    def __init__(
        self, max_producers: int = 100, memory_s: int | None = None, max_batches: int = 100
    ) -> None:
        """A second passes with each batch."""
        self.max_producers = max_producers
        self.memory_s = memory_s
        self.max_batches = max_batches
        self.batches: list[Batch] = []
        self.machine = self.new_machine()

    def new_machine(self) -> PartitionMachine:
        machine = PartitionMachine(producer_memory=self.producer_memory)
        machine.producers = ProducerTable(self.max_producers)
        return machine

    def producer_memory(self) -> ProducerMemory | None:
        if self.memory_s is None:
            return None
        return ProducerMemory(1000 * (len(self.batches) - self.memory_s), self.max_batches)

    @property
    def end_offset(self) -> int:
        return self.batches[-1].header.next_offset if self.batches else 0

    def add(self, draft: Draft) -> object:
        index = len(self.batches) + 1
        batch = draft.stamp(index, 1, self.end_offset, 1000 * index)
        self.batches.append(batch)
        return self.machine.apply(batch)

    def produce(self, producer: int, sequence: int, count: int = 1, epoch: int = 0) -> None:
        draft = Draft(b"", 0, count, producer_id=producer, producer_epoch=epoch, sequence=sequence)
        self.add(draft)

    def trim(self, offset: int, free_index: int) -> object:
        return self.add(self.machine.start_draft(offset, free_index))

    def note(self, command: ClientStateCommand) -> object:
        return self.add(client_state_draft(command))


def test_commands_of_the_versions_1_to_4_are_read() -> None:
    command = StartCommand(Offset(7), Index(5), 9)
    numbers = bytes.fromhex("070000000000000005000000000000000900000000000000")
    encoded = b"QLS\x01" + numbers
    assert StartCommand.decode(memoryview(encoded)) == command
    assert StartCommand.decode(b"QLS\x02" + numbers + EMPTY.encode()) == command
    compacted = numbers + NOT_COMPACTED.encode()
    assert StartCommand.decode(b"QLS\x03" + compacted + EMPTY.encode()) == command
    with_catalog = b"QLS\x04" + compacted + sized(CATALOG.encode()) + EMPTY.encode()
    assert StartCommand.decode(with_catalog) == replace(command, catalog=CATALOG)
    assert command.encode().startswith(b"QLS\x05" + compacted)
    wrong = (b"", encoded[:-1], encoded + b"\0", b"QLS\x03" + encoded[4:])
    for each in wrong:
        with pytest.raises(ProtocolError):
            StartCommand.decode(each)


def test_a_command_of_another_release_stops_the_replica() -> None:
    with pytest.raises(InvariantViolation, match="upgrade quorumlog"):
        History().add(Draft.of(b"QLS\x03", kind=Kind.COMMAND))


def test_the_bytes_of_a_state_are_those_of_version_3_and_the_earlier_formats_are_read() -> None:
    history = History()
    history.produce(3, 0, 2)
    old = history.machine.producers.snapshot()
    history.produce(4, 0, 1)
    assert history.trim(2, 1) == LogStart(Offset(2), Index(1))
    state = history.machine.snapshot()
    assert state.startswith(
        bytes.fromhex("514c4e03" + "020000000000000001000000000000000300000000000000")
    )
    restored = PartitionMachine()
    restored.restore(state)
    assert restored.snapshot() == state
    numbers, table = state[4:28], history.machine.producers.snapshot()
    for earlier in (b"QLN\x01" + numbers, b"QLN\x02" + numbers + sized(EMPTY.encode())):
        assert PartitionState.decode(earlier + table) == PartitionState.decode(state)
    assert restored.log_start == LogStart(Offset(2), Index(1))
    with pytest.raises(ProducerForgotten):
        restored.producers.check(3, 0, 0, 2)
    restored = PartitionMachine()
    restored.restore(old)
    assert restored.log_start == WHOLE_LOG
    assert restored.producers.check(3, 0, 0, 2) == Duplicate(0, 1000)
    for wrong in (b"", state[:27], b"QLN\x04" + state[4:], state + b"\0"):
        with pytest.raises(ProtocolError):
            restored.restore(wrong)
    assert PartitionState.decode(restored.snapshot()).producers == old


def test_the_start_never_goes_back_and_never_beyond_what_was_committed() -> None:
    history = History()
    for number in range(4):
        history.produce(0, 0, 10)
        assert history.machine.log_start == WHOLE_LOG, number
    assert history.trim(20, 2) == LogStart(Offset(20), Index(2))
    assert history.trim(5, 1) == LogStart(Offset(20), Index(2))
    late = StartCommand(Offset(5), Index(1), 0)
    assert history.add(Draft.of(late.encode(), kind=Kind.COMMAND)) == LogStart(Offset(20), Index(2))
    greedy = StartCommand(Offset(1000), Index(1000), 0)
    assert history.add(Draft.of(greedy.encode(), kind=Kind.COMMAND)) == LogStart(
        Offset(40), Index(7)
    )


def test_a_producer_forgotten_with_its_records_is_not_accepted_as_new() -> None:
    history = History()
    history.produce(1, 0)
    history.produce(2, 0)
    history.produce(1, 1)
    history.trim(2, 2)
    check = history.machine.producers.check
    # The offset of producer 1's first batch is forgotten, but not that it existed.
    with pytest.raises(DuplicateSequence):
        check(1, 0, 0, 1)
    assert check(1, 0, 1, 1) == Duplicate(2, 3000)
    assert check(1, 0, 2, 1) is None
    for sequence in (0, 1):
        with pytest.raises(ProducerForgotten):
            check(2, 0, sequence, 1)
    assert check(3, 0, 0, 1) is None


def test_a_batch_that_spans_the_start_of_the_log_is_remembered() -> None:
    history = History()
    history.produce(1, 0, 10)
    history.trim(9, 0)
    assert history.machine.producers.check(1, 0, 0, 10) == Duplicate(0, 1000)
    history.trim(10, 0)
    with pytest.raises(ProducerForgotten):
        history.machine.producers.check(1, 0, 0, 10)


def test_a_producer_is_remembered_for_the_stated_time_without_its_records() -> None:
    history = History(memory_s=5)
    for sequence in range(3):
        history.produce(1, sequence)
    history.produce(2, 0)
    history.trim(4, 4)
    rebuilt = history.new_machine()
    rebuilt.apply(history.batches[-1])
    for table in (history.machine.producers, rebuilt.producers):
        assert [table.check(1, 0, n, 1) for n in range(4)] == [
            *(Duplicate(n, 1000 * (n + 1)) for n in range(3)),
            None,
        ]
        assert table.forgotten_through == 0
    while len(history.batches) < 10:
        history.trim(4, 4)
    with pytest.raises(ProducerForgotten):
        history.machine.producers.check(1, 0, 3, 1)
    assert history.machine.producers.check(2, 0, 0, 1) == Duplicate(3, 4000)


def test_a_command_from_before_a_deletion_forgets_none_of_its_producers() -> None:
    history = History(memory_s=100)
    history.produce(1, 0)
    compaction = history.machine.compaction_draft(NOT_COMPACTED)
    history.trim(1, 0)
    history.add(compaction)
    assert history.machine.producers.check(1, 0, 0, 1) == Duplicate(0, 1000)


def test_the_bytes_of_a_command_with_producers_are_those_of_version_5() -> None:
    entry = with_batch(b"", 9, 1, (3, 2, 4, 1000))
    command = StartCommand(Offset(7), Index(5), 8, producers={9: entry})
    head = b"QLS\x05" + struct.pack("<3Q", 7, 5, 8) + NOT_COMPACTED.encode() + sized(b"")

    def with_table(compressed: bytes) -> bytes:
        return head + sized(compressed) + EMPTY.encode()

    table = zlib.compress(join_entries([entry]))
    assert StartCommand.decode(with_table(table)) == command
    assert command.encode().startswith(head)
    assert StartCommand.decode(command.encode()) == command
    for wrong in (b"", table[:-1], table + b"\0", zlib.compress(bytes(MAX_TABLE_BYTES + 2))):
        with pytest.raises(ProtocolError):
            StartCommand.decode(with_table(wrong))


def test_only_the_newest_batches_without_records_are_remembered() -> None:
    history = History(memory_s=100, max_batches=3)
    for producer, sequence in ((1, 0), (2, 0), (3, 0), (2, 1), (4, 0), (5, 0)):
        history.produce(producer, sequence)
    history.trim(5, 0)
    assert history.machine.producers.remembered_offsets() == {2, 3, 4, 5}
    with pytest.raises(ProducerForgotten):
        history.machine.producers.check(1, 0, 0, 1)


steps = st.lists(
    st.one_of(
        st.tuples(st.just("produce"), st.integers(1, 6), st.integers(1, 3), st.integers(0, 1)),
        st.tuples(st.just("trim"), st.integers(0, 30), st.integers(0, 30), st.just(0)),
        st.tuples(st.just("propose"), st.integers(0, 30), st.integers(0, 30), st.just(0)),
        st.tuples(st.just("fence"), st.integers(1, 9), st.just(0), st.just(0)),
        st.tuples(st.just("checkpoint"), st.integers(1, 3), st.integers(0, 9), st.integers(0, 1)),
        st.tuples(st.just("forget"), st.integers(1, 3), st.just(0), st.just(0)),
    ),
    max_size=40,
)


@pytest.mark.long
@given(
    steps,
    st.sampled_from([2, 3, 100]),
    st.integers(1, 10),
    st.none() | st.integers(0, 40),
    st.sampled_from([1, 4, 100]),
)
def test_a_state_rebuilt_from_the_rest_of_the_log_equals_the_original(
    script: list[tuple[str, int, int, int]],
    max_producers: int,
    segment_batches: int,
    memory_s: int | None,
    max_batches: int,
) -> None:
    history = History(max_producers, memory_s, max_batches)
    proposed: list[Draft] = []
    sequences: dict[tuple[int, int], int] = {}
    for what, first, second, epoch in script:
        if what in ("trim", "propose"):
            # Other batches and commands may be committed between a proposal and its own commit.
            offset, free_index = min(first, history.end_offset), min(second, len(history.batches))
            proposed.append(history.machine.start_draft(offset, free_index))
            while what == "trim" and proposed:
                draft = StartCommand.decode(proposed.pop(0).body)
                command = replace(draft, client_state=history.machine.client_state)
                history.add(Draft.of(command.encode(), kind=Kind.COMMAND))
        elif what == "fence":
            history.note(RaiseFence(first))
        elif what == "checkpoint":
            history.note(SetCheckpoint(str(first), Offset(second), rewind=bool(epoch)))
        elif what == "forget":
            history.note(ForgetCheckpoint(str(first)))
        else:
            sequence = sequences.get((first, epoch), 0)
            sequences[first, epoch] = sequence + second
            history.produce(first, sequence, second, epoch)
    start = history.machine.log_start
    kept = 0
    # Like Log.remove_deleted: remove complete segments of any size whose records are all deleted.
    while (
        kept + segment_batches < len(history.batches)
        and history.batches[kept + segment_batches - 1].header.next_offset <= start.offset
        and kept + segment_batches <= start.free_index
    ):
        kept += segment_batches
    rebuilt = history.new_machine()
    for batch in history.batches[kept:]:
        rebuilt.apply(batch)
    assert rebuilt.snapshot() == history.machine.snapshot()


@pytest.mark.long
@given(st.lists(st.integers(1, 3), min_size=1, max_size=2 * REMEMBERED_BATCHES), st.integers(0, 40))
def test_a_producer_keeps_only_its_batches_after_the_start_of_the_log(
    counts: list[int], offset: int
) -> None:
    history = History()
    sequence = 0
    for count in counts:
        history.produce(1, sequence, count)
        sequence += count
    offset = min(offset, history.end_offset)
    history.trim(offset, 0)
    found = []
    for batch in history.batches[:-1]:
        header = batch.header
        if history.machine.producers.find(1, 0, header.sequence, header.record_count):
            found.append(header)
    alive = [batch.header for batch in history.batches[:-1] if batch.header.next_offset > offset]
    assert found == alive[-REMEMBERED_BATCHES:]
