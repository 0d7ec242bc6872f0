"""Real handler threads, with seeded failures, stops, pauses and rebalances. The seed chooses what
happens to which record, and the system chooses the order of the threads."""

import random
import sys
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import quorumlog
from quorumlog._shared.handlers.backlog import Backlog
from quorumlog._shared.handlers.records import RecordScheduler
from support.thorough import times

PARTITIONS = 3
COUNT = 600
"""Of each partition."""
FAULTS = {"later": 2, "reject": 2, "stop": 1, "pause": 2, "commit": 4, "output": 30, "yield": 60}


@pytest.fixture(autouse=True)
def frequent_switches():
    earlier_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(earlier_s)


@pytest.fixture(autouse=True)
def the_backlog_is_used_with_the_lock(monkeypatch):
    unlocked, create = [], RecordScheduler.__init__

    def init(scheduler, *arguments):
        class Checked(Backlog):
            def __getattribute__(self, name):
                if not scheduler.runner.lock._lock._is_owned():
                    unlocked.append(name)
                return super().__getattribute__(name)

        create(scheduler, *arguments)
        scheduler._backlog.__class__ = Checked

    monkeypatch.setattr(RecordScheduler, "__init__", init)
    yield
    assert not unlocked


class Service:
    """Notes what has gone wrong, because an exception of a handler would only cause a retry."""

    def __init__(self, client, seed):
        rng = random.Random(seed)
        self.client, self.kind = client, ["group", "checkpoint"][seed % 2]
        self.options = {"concurrency": rng.choice([2, 8]), "batch_size": [None, None, 3][seed % 3]}
        self.expected, self.handled = defaultdict(list), defaultdict(list)
        self.running, self.done, self.problems = {}, set(), []
        places = [(partition, n) for partition in range(PARTITIONS) for n in range(COUNT)]
        faults = [name for name, count in FAULTS.items() for _ in range(3 * count)]
        self.faults = dict(zip(rng.sample(places, len(faults)), faults, strict=True))
        self.rejected = {place for place, fault in self.faults.items() if fault == "reject"}
        self.with_output = {place for place, fault in self.faults.items() if fault == "output"}
        client.create_topic("in", partitions=PARTITIONS)
        client.create_topic("out")
        self.producer, keys = client.producer("out"), rng.choice([2, 10, 1000])
        with client.producer("in") as producer:
            for partition, offset in places:
                key = b"%d" % rng.randrange(keys)
                producer.produce(b"", key=key, partition=partition)
                if (partition, offset) not in self.rejected:
                    self.expected[partition, key].append(offset)

    def open(self):
        if self.kind == "group":
            return self.client.consumer("in", group="g", follow=False, auto_commit_s=0.01)
        return self.client.consumer("in", checkpoint="c", follow=False, auto_commit_s=None)

    def run(self):
        while len(self.done) < PARTITIONS * COUNT and not self.problems:
            with self.open() as consumer:
                consumer.work(
                    lambda given, consumer=consumer: self.handle(consumer, given),
                    dead_letter_topic="dead",
                    retry_delay_s=0.001,
                    **self.options,
                )

    def handle(self, consumer, given):
        records = given if isinstance(given, list) else [given]
        keys = {(each.partition, each.key) for each in records}
        for key in keys:
            if self.running.setdefault(key, records) is not records:
                self.problems.append(("two calls at once", key))
        try:
            for record in records:
                self.disturb(consumer, record, is_alone=len(records) == 1)
            for record in records:
                place = record.partition, record.offset
                if place in self.with_output:
                    self.producer.produce(b"%d %d" % place)
                self.handled[record.partition, record.key].append(record.offset)
                self.done.add(place)
        finally:
            for key in keys:
                self.running.pop(key, None)

    def disturb(self, consumer, record, is_alone):
        place = record.partition, record.offset
        if place in self.rejected:
            if is_alone:
                self.done.add(place)
            raise quorumlog.Reject("a test")
        match self.faults.pop(place, None):
            case "later":
                raise quorumlog.RetryLater(delay_s=0.001)
            case "stop":
                consumer.stop()
            case "pause":
                consumer.pause()
                consumer.resume()
            case "commit":
                self.check_commit(consumer)
            case "yield":
                time.sleep(0)

    def check_commit(self, consumer):
        with suppress(quorumlog.AssignmentLost):
            for place, position in consumer.commit().items():
                partition = getattr(place, "partition", place)
                if early := {(partition, n) for n in range(position)} - self.done:
                    self.problems.append(("committed too early", early))


@pytest.mark.parametrize("seed", range(times(6, 60)))
def test_keys_keep_their_order_and_only_finished_records_are_committed(seed):
    with quorumlog.connect("memory:") as client, ThreadPoolExecutor() as members:
        service = Service(client, seed)
        with service.producer:
            for each in [members.submit(service.run) for _ in range(1 + (service.kind == "group"))]:
                each.result()
        assert not service.problems
        assert service.handled == service.expected
        with service.open() as consumer:
            assert not list(consumer)
        with client.consumer("out", follow=False) as outputs:
            stored = [tuple(map(int, each.value.split())) for each in outputs]
        assert sorted(stored) == sorted(service.with_output)
        with client.consumer("dead", follow=False) as letters:
            assert len(list(letters)) == len(service.rejected)
