"""A service whose instances read topics as one group, with Java, librdkafka or the native client.

Each instance is a thread, here or in one JVM (``kafka_programs/Instances.java``). It commits
automatically, and ends when the file ``NAME.stop`` exists. All append what happens to them to one
file, the *ledger*, so its lines have the order of the events.
"""

import json
import subprocess
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from functools import cached_property, partial
from itertools import count
from typing import NamedTuple

import confluent_kafka
from confluent_kafka import KafkaException, TopicPartition

from support.kafka_java import compiled_programs, java
from support.waiting import wait_for

JAVA, LIBRDKAFKA, NATIVE = "java", "librdkafka", "native"
PARTITIONS = range(6)
WAIT_S = 120

_POLL_S = 0.05
_REBALANCES = ("assigned", "revoked", "lost")


class Instance(NamedTuple):
    """Attributes:
    topics: names, or one pattern that begins with ``^``.
    output: the topic to which it copies its records, in transactions.
    stalls: it does not finish its first records until it is stopped.
    """

    name: str
    topics: list[str]
    settings: dict
    output: str | None
    stalls: bool


class Event(NamedTuple):
    """``what`` is a rebalance callback, read, fenced, closed, or failed with the error as topic."""

    instance: str
    what: str
    topic: str = ""
    partition: int = 0
    offset: int = 0

    @property
    def place(self):
        return self.topic, self.partition


class Service:
    """Its group and its first topic have its ``name``. Each partition has one old record."""

    def __init__(self, cluster, directory, name):
        self.name, self._cluster, self._directory = name, cluster, directory
        self._stack = ExitStack()
        self._numbers = count(1)
        self.running = []

    def __enter__(self):
        self._ledger = self._stack.enter_context((self._directory / "ledger").open("ab", 0))
        self.client = self._stack.enter_context(self._cluster.client())
        self.create(self.name)
        return self

    def __exit__(self, *error):
        self._stack.close()

    # -- records -----------------------------------------------------------------------------------

    def create(self, topic):
        self.client.create_topic(topic, len(PARTITIONS))
        self.send(topic)

    def send(self, topic):
        """Append a record to each partition."""
        with self.client.producer(topic) as producer:
            for partition in PARTITIONS:
                producer.send(b"%d" % next(self._numbers), partition=partition)

    @contextmanager
    def flowing(self):
        """In this block, records keep arriving in the first topic."""
        ended = threading.Event()

        def send():
            with self.client.producer(self.name) as producer:
                for number in count():
                    producer.send(b"f%d" % number, partition=number % len(PARTITIONS))
                    if ended.wait(0.02):
                        return

        thread = threading.Thread(target=send)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    # -- instances ---------------------------------------------------------------------------------

    def start(self, client, settings=None, *, topics=None, output=None, stalls=False):
        """Returns the name of the instance. By default, it uses the new protocol."""
        defaults = {
            "bootstrap.servers": self._cluster.kafka_servers,
            "group.id": self.name,
            "group.protocol": "consumer",
            "auto.offset.reset": "latest",
            "auto.commit.interval.ms": 500,
            "enable.auto.commit": output is None,
            "isolation.level": "read_committed",
        }
        name = f"{client}-{next(self._numbers)}"
        instance = Instance(
            name, topics or [self.name], defaults | (settings or {}), output, stalls
        )
        if client == JAVA:
            print(json.dumps(instance._asdict()), file=self._jvm.stdin, flush=True)
        else:
            consume = self._run_native if client == NATIVE else self._run_librdkafka
            thread = threading.Thread(target=self._run, args=(consume, instance))
            thread.start()
            self._stack.callback(thread.join)
            self._stack.callback(self._stop_file(name).touch)
        self.running.append(name)
        return name

    def stop(self, name):
        self._stop_file(name).touch()
        wait_for(f"the end of {name}", lambda: Event(name, "closed") in self.events(), WAIT_S)
        self.running.remove(name)

    def _stop_file(self, name):
        return self._directory / f"{name}.stop"

    @cached_property
    def _jvm(self):
        command = java("Instances", self._directory, classes=compiled_programs())
        process = subprocess.Popen(command, stdin=subprocess.PIPE, text=True)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def _note(self, *fields):
        self._ledger.write(json.dumps(Event(*fields)).encode() + b"\n")

    def _callback(self, instance, what):
        def note(*arguments):
            for each in arguments[-1]:
                self._note(instance.name, what, each.topic, each.partition)

        return note

    def _run(self, consume, instance):
        try:
            consume(instance, self._stop_file(instance.name).exists)
        except Exception as error:
            self._note(instance.name, "failed", repr(error))
        self._note(instance.name, "closed")

    def _run_native(self, instance, is_stopped):
        callbacks = {f"on_{what}": self._callback(instance, what) for what in _REBALANCES}
        options = {"start": instance.settings["auto.offset.reset"], "ttl_s": WAIT_S, **callbacks}
        with self.client.consumer(
            instance.topics, group=self.name, auto_commit_s=5, **options
        ) as consumer:
            while not is_stopped():
                for it in consumer.getmany(_POLL_S):
                    self._note(instance.name, "read", it.topic, it.partition, it.offset)

    def _run_librdkafka(self, instance, is_stopped):
        with ExitStack() as stack:
            consumer = stack.enter_context(closing(confluent_kafka.Consumer(instance.settings)))
            if instance.output:
                own = {"bootstrap.servers": instance.settings["bootstrap.servers"]}
                own["transactional.id"] = instance.output + instance.name
                producer = stack.enter_context(closing(confluent_kafka.Producer(own)))
                producer.init_transactions(WAIT_S)
            assigned, revoked, lost = map(partial(self._callback, instance), _REBALANCES)
            consumer.subscribe(instance.topics, assigned, revoked, lost)
            while not is_stopped():
                # One at a time: `consume` may return records of a partition that it has revoked.
                message = consumer.poll(_POLL_S)
                if message is None:
                    continue
                if message.error():
                    raise KafkaException(message.error())
                place = message.topic(), message.partition()
                self._note(instance.name, "read", *place, message.offset())
                group = consumer.consumer_group_metadata() if instance.output else None
                while instance.stalls and not is_stopped():
                    time.sleep(_POLL_S)
                if instance.output:
                    self._copy(instance, message, group, producer)

    def _copy(self, instance, message, group, producer):
        producer.begin_transaction()
        try:
            producer.produce(instance.output, message.value(), partition=message.partition())
            offset = TopicPartition(message.topic(), message.partition(), message.offset() + 1)
            producer.send_offsets_to_transaction([offset], group, WAIT_S)
            producer.commit_transaction(WAIT_S)
        except KafkaException as error:
            if not error.args[0].txn_requires_abort():
                raise
            self._note(instance.name, "fenced")
            producer.abort_transaction(WAIT_S)

    # -- the ledger --------------------------------------------------------------------------------

    def events(self, *kinds):
        lines = (self._directory / "ledger").read_text().split("\n")[:-1]
        events = [Event(*each) for each in json.loads(f"[{','.join(lines)}]")]
        assert [each for each in events if each.what == "failed"] == []
        return [each for each in events if not kinds or each.what in kinds]

    def rebalances(self):
        return self.events(*_REBALANCES)

    def owners(self):
        """The instance that has each partition. Checks that none ever had two, or was lost."""
        owners = {}
        for event in self.events("read", *_REBALANCES):
            if event.what == "assigned":
                assert owners.setdefault(event.place, event.instance) == event.instance, event
                continue
            assert event.what != "lost", event
            assert owners.get(event.place) == event.instance, event
            if event.what == "revoked":
                del owners[event.place]
        return owners

    def settle(self, topics=1):
        """Wait until the instances have equal shares of this number of topics, and have read a
        further record in each partition of the first. Returns the owners."""
        share = topics * len(PARTITIONS) // len(self.running)

        def is_settled():
            if Counter(self.owners().values()) != dict.fromkeys(self.running, share):
                return False
            last = {each.place: each.what for each in self.events("read", *_REBALANCES)}
            return all(last[self.name, each] == "read" for each in PARTITIONS)

        wait_for(f"equal shares for {self.running}", is_settled, WAIT_S)
        return self.owners()

    def read_to_end(self, topic):
        """Wait for the last records. Returns the offsets that were read in each partition."""
        ends = {partition: it.end for partition, it in self.client.offsets(topic).items()}

        def offsets():
            read = {partition: [] for partition in PARTITIONS}
            for event in self.events("read"):
                if event.topic == topic:
                    read[event.partition].append(event.offset)
            return all(ends[each] - 1 in read[each] for each in PARTITIONS) and read

        return wait_for(f"the end of {topic}", offsets, WAIT_S)

    def check_nothing_skipped(self):
        """From where ``latest`` has begun, after the old record."""
        for offsets in self.read_to_end(self.name).values():
            assert offsets[0] > 0
            assert set(offsets) == set(range(offsets[0], max(offsets) + 1))
        self.owners()

    def wait_for_commits(self):
        """Wait until the group has committed all that its first topic has now."""
        ends = {partition: it.end for partition, it in self.client.offsets(self.name).items()}

        def has_committed():
            partitions = self.client.group(self.name).describe().partitions
            positions = {it.partition: it.position for it in partitions if it.topic == self.name}
            return all((positions.get(each) or 0) >= end for each, end in ends.items())

        wait_for("the commits", has_committed, WAIT_S)
