"""The log against a list, under every order of calls that hypothesis finds."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from random import Random
from typing import ClassVar

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from quorumlog.errors import DiskFull, IndexOutOfRange
from quorumlog.log.config import LogConfig
from quorumlog.log.format.batch import Batch, Kind, iterate_batches
from quorumlog.log.log import Log
from quorumlog.log.segments.key_ring import KeyRing
from sim.disk import SimDisk
from sim.storage.batches import FixedClock, next_batch, open_complete, plain

CONFIGS = [
    LogConfig(segment_bytes=1024, index_interval_bytes=128, tail_cache_bytes=0),
    LogConfig(segment_bytes=4096, index_interval_bytes=512, tail_cache_bytes=1000),
    LogConfig(segment_bytes=1024, tail_cache_bytes=500, max_open_segments=1, fsync="interval"),
    LogConfig(segment_bytes=2048, fsync="never"),
    LogConfig(segment_bytes=4096, segment_age_s=1.0, tail_cache_bytes=0),
]

KEYS = {"one": b"1" * 32, "two": b"2" * 32}


class LogMachine(RuleBasedStateMachine):
    """``model`` is every batch from index 1 on, ``floor`` what must not be truncated,
    ``start_offset`` what was deleted, ``first_index`` what was removed."""

    configs: ClassVar = CONFIGS

    def __init__(self) -> None:
        super().__init__()
        self.disk = SimDisk(Random(1))
        self.clock = FixedClock()
        self.config = self.configs[1]
        self.log: Log = open_complete(self.disk, self.config, self.clock)
        self.model: list[Batch] = []
        self.floor = 0
        self.start_offset = 0
        self.first_index = 1
        self.time_ms = 1000
        self.stream: Iterator[list[Batch]] | None = None
        self.streamed_to = 0

    @rule(
        sizes=st.lists(st.sampled_from([0, 50, 300, 700, 20_000]), min_size=1, max_size=8),
        records=st.integers(0, 3),
        term_step=st.integers(0, 1),
        time_step_ms=st.integers(0, 3),
    )
    def append(self, sizes: list[int], records: int, term_step: int, time_step_ms: int) -> None:
        term = max(self.log.last_term, 1) + term_step
        self.time_ms += time_step_ms
        for size in sizes:
            tag = b"%d:%d" % (len(self.model), term)
            values = [tag.ljust(size, b".")] * records
            batch = next_batch(self.log, term, values, self.time_ms)
            self.log.append([batch])
            self.model.append(batch)

    @rule(data=st.data())
    def truncate(self, data: st.DataObject) -> None:
        lowest = max(self.floor + 1, self.first_index)
        from_index = data.draw(st.integers(lowest, len(self.model) + 2))
        self.log.truncate(from_index)
        del self.model[from_index - 1 :]
        self.stream = None

    @rule()
    def roll(self) -> None:
        self.log.roll()
        assert not self.log.roll()

    @rule()
    def flush(self) -> None:
        flushed = self.log.flush()
        assert flushed.last_index == len(self.model) == self.log.durable_index
        assert flushed.last_term == (self.model[-1].header.term if self.model else 0)
        assert self.log.unflushed_bytes == 0

    @rule(free_bytes=st.integers(0, 70_000))
    def flush_with_little_space(self, free_bytes: int) -> None:
        self.disk.capacity_bytes = 0
        used_bytes = -(self.disk.free_bytes() or 0)
        self.disk.capacity_bytes = used_bytes + free_bytes
        try:
            self.flush()
        except DiskFull:
            assert self.log.durable_index <= len(self.model)
        self.disk.capacity_bytes = None

    @rule(seconds=st.floats(0, 0.2))
    def wait(self, seconds: float) -> None:
        self.clock.now_s += seconds

    @precondition(lambda self: len(self.model) >= self.first_index)
    @rule(data=st.data())
    def commit(self, data: st.DataObject) -> None:
        index = data.draw(st.integers(self.first_index, len(self.model)))
        self.log.advance_commit_floor(index)
        self.floor = max(self.floor, index)

    @precondition(lambda self: self.floor)
    @rule(data=st.data(), flushed=st.booleans())
    def delete(self, data: st.DataObject, flushed: bool) -> None:
        committed = self.model[self.floor - 1].header.next_offset
        offset = data.draw(st.integers(0, committed))
        self.log.advance_start(offset)
        self.start_offset = max(self.start_offset, offset)
        if flushed:
            self.flush()

    @rule()
    def remove_deleted(self) -> None:
        removed = self.log.remove_deleted()
        assert bool(removed) == (self.log.start_index > self.first_index)
        self.first_index = self.log.start_index
        for batch in self.model[: self.first_index - 1]:
            assert batch.header.next_offset <= self.start_offset
        assert self.log.remove_deleted() == 0

    @rule(data=st.data(), how=st.sampled_from(["closed", "killed", "power cut"]))
    def reopen(self, data: st.DataObject, how: str) -> None:
        if how == "closed":
            self.log.close()
        elif how == "killed":
            self.log.flush()
            self.disk.kill()
        else:
            self.log.sync()
            self.disk.crash()
        self.config = data.draw(st.sampled_from(self.configs))
        self.log = open_complete(self.disk, self.config, self.clock)
        assert self.log.recovery.cut_bytes == 0
        assert self.log.recovery.was_closed or how != "closed"
        assert self.log.commit_floor <= max(self.floor, self.first_index - 1)
        self.floor = self.log.commit_floor
        if how == "power cut":
            # Behind by what the sync before last did not cover; tests/log/test_crash.py has more.
            assert self.log.start_offset <= self.start_offset
            self.start_offset = self.log.start_offset
        self.stream = None

    @rule(data=st.data(), max_bytes=st.integers(0, 3000))
    def slice(self, data: st.DataObject, max_bytes: int) -> None:
        first = data.draw(st.integers(self.first_index, len(self.model) + 1))
        got = self.log.slice(first, max_bytes)
        assert plain(got) == plain(self.model[first - 1 : first - 1 + len(got)])
        assert bool(got) == (first <= len(self.model))
        assert len(got) <= 1 or sum(batch.size_bytes for batch in got) <= max_bytes

    @rule(data=st.data(), max_bytes=st.integers(0, 3000))
    def slice_backwards(self, data: st.DataObject, max_bytes: int) -> None:
        index = data.draw(st.integers(self.first_index, len(self.model) + 2))
        got = self.log.batches_before(index, max_bytes)
        end = min(index - 1, len(self.model))
        assert plain(got) == plain(self.model[end - len(got) : end])
        assert bool(got) == (end >= self.first_index)
        assert end - len(got) >= self.first_index - 1

    @rule(
        data=st.data(),
        max_bytes=st.integers(0, 3000),
        max_records=st.one_of(st.none(), st.integers(0, 10)),
    )
    def fetch(self, data: st.DataObject, max_bytes: int, max_records: int | None) -> None:
        end = self._draw_end(data)
        offset = data.draw(st.integers(self.start_offset, end))
        fetched = self.log.fetch(offset, max_bytes, end, max_records)
        got = [batch.header for batch in iterate_batches(fetched.data)]
        expected = [
            batch.header
            for batch in self.model
            if batch.header.kind is Kind.RECORDS and offset < batch.header.next_offset <= end
        ]
        assert got == expected[: len(got)]
        assert bool(got) == (offset < end)
        assert fetched.next_offset == (got[-1].next_offset if got else offset)
        if max_records is not None and len(got) > 1:
            assert sum(header.record_count for header in got) <= max_records

    @rule(data=st.data())
    def find_time(self, data: st.DataObject) -> None:
        timestamp_ms = data.draw(st.integers(990, self.time_ms + 5))
        end = self._draw_end(data)
        expected = next(
            (
                max(batch.header.base_offset, self.start_offset)
                for batch in self.model
                if batch.header.kind is Kind.RECORDS
                and batch.header.timestamp_ms >= timestamp_ms
                and self.start_offset < batch.header.next_offset
                and batch.header.base_offset < end
            ),
            end,
        )
        assert self.log.offset_for_time(timestamp_ms, end) == expected

    @rule(data=st.data())
    def begin_to_stream(self, data: st.DataObject) -> None:
        self.streamed_to = data.draw(st.integers(self.first_index, len(self.model) + 1))
        self.stream = self.log.stream(self.streamed_to)

    @precondition(lambda self: self.stream is not None)
    @rule()
    def stream_on(self) -> None:
        """Segments may have been removed since: the one that is read stays readable."""
        assert self.stream is not None
        try:
            got = next(self.stream, None)
        except IndexOutOfRange:
            assert self.streamed_to < self.first_index
            got = None
        if got is None:
            self.stream = None
            return
        begin = self.streamed_to - 1
        assert plain(got) == plain(self.model[begin : begin + len(got)])
        self.streamed_to += len(got)

    @rule()
    def read_all(self) -> None:
        first = self.first_index
        headers = [batch.header for batch in self.model]
        # The header of an encrypted batch does not tell the checksum of its plain body.
        found = [replace(header, body_crc=0) for header in self.log.headers(first)]
        assert found == [replace(header, body_crc=0) for header in headers[first - 1 :]]
        assert plain(list(self.log.batches(first))) == plain(self.model[first - 1 :])
        for index in range(first, len(self.model) + 1):
            assert self.log.term_at(index) == headers[index - 1].term
            offset = headers[index - 1].base_offset
            if headers[index - 1].kind is Kind.RECORDS and offset >= self.start_offset:
                assert self.log.index_of_offset(offset) == index

    @rule()
    def list_segments(self) -> None:
        infos = self.log.segments()
        assert infos[0].first_index == self.first_index
        assert infos[-1].next_index == len(self.model) + 1
        for one, other in pairwise(infos):
            assert (one.next_index, one.next_offset) == (other.first_index, other.base_offset)
            last = self.model[one.next_index - 2].header
            assert (one.last_timestamp_ms, one.next_offset) == (last.timestamp_ms, last.next_offset)

    @invariant()
    def counters_agree(self) -> None:
        last = self.model[-1].header if self.model else None
        assert self.log.start_index == self.first_index
        assert self.log.start_offset == self.start_offset
        assert self.log.last_index == len(self.model)
        assert self.log.next_index == len(self.model) + 1
        assert self.log.end_offset == (last.next_offset if last else 0)
        assert self.log.last_term == (last.term if last else 0)
        assert self.log.last_timestamp_ms == (last.timestamp_ms if last else 0)
        before = self.model[self.first_index - 2].header.term if self.first_index > 1 else 0
        assert self.log.term_at(self.first_index - 1) == before

    def _draw_end(self, data: st.DataObject) -> int:
        """The end of a batch, or the start: what may be a high watermark."""
        ends = [batch.header.next_offset for batch in self.model]
        return data.draw(
            st.sampled_from([self.start_offset, *(end for end in ends if end > self.start_offset)])
        )


class EncryptedLogMachine(LogMachine):
    """The same, with a key that changes now and then."""

    configs: ClassVar = [
        replace(config, keys=KeyRing(active, KEYS, Random(7).randbytes))
        for config in CONFIGS
        for active in KEYS
    ]


LogMachine.TestCase.settings = settings(
    max_examples=120,
    stateful_step_count=40,
    suppress_health_check=[HealthCheck.too_slow],
)
EncryptedLogMachine.TestCase.settings = settings(LogMachine.TestCase.settings, max_examples=30)
TestLogAgainstAList = LogMachine.TestCase
TestEncryptedLogAgainstAList = EncryptedLogMachine.TestCase
