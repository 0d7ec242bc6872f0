"""Each method of a consumer, against each kind of consumer, synchronous and with asyncio."""

import asyncio
import inspect
from contextlib import ExitStack
from itertools import count

import numpy
import pytest

import quorumlog
from quorumlog import Closed, InvalidArgument, TimedOut, TopicPartition
from quorumlog.client.consuming.consumer import ArrowStream
from quorumlog.testing import Cluster

KINDS = ("partition", "topic", "topics", "group", "group of topics")
RECORDS = 3
LONG_S = 60
_numbers = count()


class InLoop:
    """Makes each call of an asyncio consumer in its event loop, so that one test fits both."""

    def __init__(self, target, runner):
        self._target, self._runner = target, runner

    def __getattr__(self, name):
        member = getattr(self._target, name)

        async def call(arguments, named):
            result = member(*arguments, **named)
            return await result if inspect.isawaitable(result) else result

        def run(*arguments, **named):
            result = self._runner.run(call(arguments, named))
            return InLoop(result, self._runner) if hasattr(result, "__anext__") else result

        return run if callable(member) else member

    def __iter__(self):
        return self

    def __next__(self):
        try:
            return self.__anext__()
        except StopAsyncIteration:
            raise StopIteration from None


class Case:
    """A topic with two partitions. ``named`` is what precedes a partition in a call."""

    def __init__(self, kind, client, admin, stack):
        self.topic = f"t{next(_numbers)}"
        self.is_group, self.has_list = "group" in kind, "topics" in kind
        self.partitions = (0,) if kind == "partition" else (0, 1)
        self.named = (self.topic,) if self.has_list else ()
        self.everything = [(each, at) for each in self.partitions for at in range(RECORDS)]
        self.client, self._stack = client, stack
        self._options = {"group" if self.is_group else "checkpoint": self.topic}
        self._options["auto_commit_s"] = 5 if self.is_group else None
        if kind == "partition":
            self._options["partitions"] = [0]
        admin.create_topic(self.topic, partitions=2)
        stack.callback(admin.delete_topic, self.topic, force=True)
        with admin.producer(self.topic) as producer:
            for partition in (0, 1):
                producer.send_many([b"v"] * RECORDS, partition=partition)

    def create(self, **options):
        options = {"follow": False, **self._options, **options}
        consumer = self.client.consumer([self.topic] if self.has_list else self.topic, **options)
        self._stack.callback(consumer.close)
        return consumer

    def open(self, **options):
        consumer = self.create(**options)
        consumer.open()
        return consumer

    def left_after(self, consumer):
        """The records of the next run."""
        consumer.close()
        return places(self.open())


def places(records):
    return sorted((each.partition, each.offset) for each in records)


@pytest.fixture(scope="module", params=["synchronous", "asyncio"])
def clients(request):
    with Cluster(1) as cluster, cluster.client() as admin, asyncio.Runner() as runner:
        if request.param == "synchronous":
            yield admin, admin
        else:
            client = InLoop(cluster.async_client(), runner)
            yield client, admin
            client.close()


@pytest.fixture(params=KINDS)
def case(request, clients):
    with ExitStack() as stack:
        yield Case(request.param, *clients, stack)


only_groups = pytest.mark.parametrize("case", ["group"], indirect=True)


def test_all_kinds_are_of_one_class(case):
    consumer = case.create()
    if isinstance(consumer, InLoop):
        assert type(consumer._target) is quorumlog.AsyncConsumer
    else:
        assert type(consumer) is quorumlog.Consumer


def test_end_offsets_and_what_a_consumer_reads(case):
    consumer = case.open()
    ends = dict.fromkeys(case.partitions, RECORDS)
    assert consumer.end_offsets(topic=case.topic) == ends
    assert consumer.assignment == [TopicPartition(case.topic, each) for each in case.partitions]
    assert consumer.group == (case.topic if case.is_group else None)
    if case.has_list:
        with pytest.raises(InvalidArgument, match=r"use `consumer\.assignment`"):
            _ = consumer.partitions
        assert consumer.topic == consumer.topic_id == ""
    else:
        assert consumer.end_offsets() == ends
        assert (consumer.topic, consumer.partitions) == (case.topic, case.partitions)
        assert consumer.topic_id == case.client.describe_topic(case.topic).id


def test_each_way_to_read_returns_all_records(case):
    def batch_by_batch():
        return [each for _ in case.partitions for each in consumer.next_batch(LONG_S)]

    def work():
        handled = []

        async def handle(record):
            handled.append(record)

        consumer.work(handle if isinstance(consumer, InLoop) else handled.append)
        return handled

    consumer = case.open(start="latest")
    for read in (
        lambda: consumer,
        lambda: [each for batch in consumer.batches() for each in batch],
        lambda: [each for _ in case.everything for each in consumer.getmany(LONG_S, 1)],
        lambda: [each for some in iter(lambda: consumer.getmany(LONG_S), []) for each in some],
        batch_by_batch,
        work,
    ):
        consumer.seek_to_beginning()
        assert places(read()) == case.everything


def test_seek_and_position_take_each_form_also_before_the_first_read(case):
    consumer, topic = case.open(), case.topic
    forms = [
        ((topic, 0), {}),
        ((topic, numpy.int64(0)), {}),
        ((topic,), {"partition": 0}),
        ((TopicPartition(topic, 0),), {}),
        ((), {"partition": TopicPartition(topic, 0)}),
        ((), {"topic": topic, "partition": 0}),
    ]
    if not case.has_list:
        forms += [((0,), {}), ((), {"partition": 0})]
    for arguments, named in forms:
        consumer.seek(*case.named, 0, numpy.int64(1))
        assert consumer.position(*arguments, **named) == 1
        consumer.seek(*arguments, **named, start=2)
        assert consumer.position(*case.named, 0) == 2
        consumer.pause(*arguments, **named)
        assert consumer.paused
        consumer.resume(*arguments, **named)
        assert not consumer.paused
    assert places(consumer) == case.everything[2:]


def test_wrong_calls_are_refused(case):
    consumer = case.open()
    for call in (consumer.position, consumer.pause, consumer.resume):
        with pytest.raises(InvalidArgument, match="does not read topic 'other'"):
            call("other", 0)
        with pytest.raises(InvalidArgument, match="partition must be"):
            call(case.topic, "0")
        with pytest.raises(TypeError, match="multiple values"):
            call(0, partition=0)
        with pytest.raises(TypeError, match="at most"):
            call(case.topic, 0, 0)
        if case.has_list:
            with pytest.raises(InvalidArgument, match="needs a topic"):
                call(0)
    with pytest.raises(InvalidArgument, match="partition 7"):
        consumer.seek(*case.named, 7, 0)
    with pytest.raises(InvalidArgument, match="a start must be"):
        consumer.seek(*case.named, 0)


def test_a_paused_partition_waits_for_resume(case):
    consumer = case.open()
    if case.has_list:
        consumer.seek_to_beginning()  # a member ignores this form until it has the partition
    consumer.pause(*case.named, 0)
    others = case.everything[RECORDS:]
    assert places(next(consumer) for _ in others) == others
    with pytest.raises(TimedOut):
        consumer.next_batch(0.02)
    consumer.resume()
    assert places(consumer) == case.everything[:RECORDS]


@pytest.mark.parametrize("rewind", [False, True])
def test_the_commit_of_a_record_moves_back_only_with_rewind(case, rewind):
    consumer = case.open(auto_commit_s=None)
    first = min(consumer, key=lambda each: (each.partition, each.offset))
    consumer.commit()
    consumer.commit(first, rewind=rewind)
    assert case.left_after(consumer) == (case.everything[1:RECORDS] if rewind else [])


def test_a_close_after_stop_commits(case):
    consumer = case.open(auto_commit_s=5, follow=True)
    first = next(consumer)
    assert not consumer.is_stopped
    consumer.stop()
    assert consumer.is_stopped
    assert list(consumer) == []
    assert sorted(case.left_after(consumer) + places([first])) == case.everything


def test_all_kinds_return_the_same_results(case):
    consumer, topic = case.open(auto_commit_s=None), case.topic
    assert places(consumer) == case.everything
    consumer.pause(topic, 0)
    paused, committed = consumer.paused, consumer.commit()
    assert paused == [(topic, 0)]
    assert committed == {(topic, each): RECORDS for each in case.partitions}
    assert {type(each) for each in (*paused, *committed)} == {TopicPartition}
    assert (topic, 0) in paused
    with pytest.raises(InvalidArgument, match=r"write `\(topic, partition\) in"):
        _ = 0 in paused
    with pytest.raises(Closed, match="reached its end"):
        consumer.next_batch()


def test_a_polling_loop_ends_at_the_end_and_continues_after_a_seek(case):
    consumer, polled = case.open(auto_commit_s=None), []
    while not consumer.is_stopped:
        polled += consumer.getmany(LONG_S)
    assert places(polled) == case.everything
    consumer.seek(*case.named, 0, 2)
    assert not consumer.is_stopped
    assert places(consumer.getmany(LONG_S)) == [(0, 2)]


def test_a_consumer_is_not_stopped_while_work_has_unfinished_records(case):
    consumer, stopped = case.open(), []

    def note(records):
        stopped.append(consumer.is_stopped)

    async def note_in_task(records):
        note(records)

    consumer.work(note_in_task if isinstance(consumer, InLoop) else note, batch_size=100)
    assert stopped
    assert not any(stopped)
    assert consumer.is_stopped


def test_a_consumer_is_not_stopped_while_a_stream_has_rows_left(case):
    consumer = case.open(auto_commit_s=None)
    assert [consumer.is_stopped for _ in consumer.to_arrow()] == [False]
    assert consumer.is_stopped


def test_a_polling_loop_ends_after_an_abandoned_stream(case):
    consumer = case.open(auto_commit_s=None)
    batches = iter(consumer.to_arrow())
    next(batches)
    assert consumer.getmany(LONG_S) == []
    assert consumer.is_stopped


def test_a_loop_that_only_retries_next_batch_cannot_miss_a_stop(case):
    consumer = case.open(follow=True)
    consumer.stop()
    with pytest.raises(TimedOut, match="stopped"):
        consumer.next_batch(LONG_S)
    with pytest.raises(Closed, match="is_stopped"):
        consumer.next_batch(LONG_S)


def test_arrow_streams_repeat_until_a_commit(case):
    def streamed():
        rows = [row for batch in consumer.to_arrow() for row in batch.to_pylist()]
        assert all(("topic" in row) == case.has_list for row in rows)
        return sorted((row["partition"], row["offset"]) for row in rows)

    consumer = case.open()
    assert streamed() == streamed() == case.everything
    consumer.commit()
    assert streamed() == case.left_after(consumer) == []


@pytest.mark.filterwarnings("ignore:the records since the last `commit` will repeat")
def test_nothing_commits_an_unfinished_arrow_stream(case):
    consumer = case.open()
    stream = iter(consumer.to_arrow())
    next(stream)
    with pytest.raises(InvalidArgument, match="read a stream to its end"):
        consumer.commit()
    consumer.stop()
    assert case.left_after(consumer) == case.everything


@only_groups
def test_a_member_cannot_seek_in_the_partition_of_another(case):
    first = case.open()
    first.seek(0, 1)
    with pytest.raises(InvalidArgument, match="not assigned"):
        case.open().seek(0, 2)


@only_groups
def test_no_call_takes_partitions_behind_the_back_of_on_assigned(case):
    told = []
    consumer = case.client.consumer(
        case.topic, group=case.topic, follow=False, on_assigned=told.extend, auto_commit_s=5
    )
    assert consumer.end_offsets() == {0: RECORDS, 1: RECORDS}
    with pytest.raises(InvalidArgument, match="callbacks"):
        consumer.to_arrow()
    assert places(consumer) == case.everything
    assert sorted(told) == consumer.assignment
    consumer.close()


@only_groups
def test_a_loop_over_the_partitions_of_a_new_member_is_never_silently_empty(case):
    consumer = case.open()
    if isinstance(consumer, InLoop):
        for ask in (lambda: consumer.partitions, lambda: consumer.position(0)):
            with pytest.raises(InvalidArgument, match=r"not assigned yet.*end_offsets"):
                ask()
        consumer.end_offsets()
    assert consumer.partitions == case.partitions


@only_groups
def test_seek_to_beginning_waits_for_the_partitions_also_after_an_empty_poll(case):
    consumer = case.open(start="latest")
    assert consumer.getmany() == []
    consumer.seek_to_beginning()
    assert places(consumer) == case.everything


def test_seek_to_beginning_continues_after_deleted_records(case, clients):
    first = case.open()
    first.commit()
    first.close()
    clients[1].delete_before(case.topic, 0, 1)
    consumer = case.create()
    consumer.seek_to_beginning()
    assert places(consumer) == case.everything[1:]


@only_groups
def test_a_member_with_callbacks_is_told_that_it_cannot_seek_yet(case):
    consumer = case.client.consumer(case.topic, group=case.topic, on_revoked=list)
    with pytest.raises(InvalidArgument, match=r"not assigned yet.*on_assigned"):
        consumer.seek_to_beginning()
    consumer.close()


@only_groups
def test_a_new_member_cannot_pause_a_partition_that_does_not_exist(case):
    with pytest.raises(InvalidArgument, match="partition 7"):
        case.open().pause(7)


@pytest.fixture
def client():
    """With 20 records of 200 kB, so that an Arrow stream takes them in several steps."""
    with quorumlog.connect("memory:") as client:
        client.create_topic("t")
        with client.producer("t") as producer:
            producer.send_many([bytes(200_000)] * 20)
        yield client


def streamed_offsets(consumer):
    return consumer.to_arrow().read_all()["offset"].to_pylist()


def test_a_stream_after_an_abort_begins_at_the_committed_offset(client):
    with client.consumer("t", group="g", follow=False, auto_commit_s=None) as consumer:
        transaction = consumer.transaction()
        next(consumer)
        assert streamed_offsets(consumer) == list(range(1, 20))
        transaction.abort()
        assert streamed_offsets(consumer) == list(range(20))


@pytest.mark.parametrize("read", [streamed_offsets, lambda member: [it.offset for it in member]])
def test_a_stream_does_not_repeat_the_rows_of_a_partition_that_returns(client, read):
    with client.consumer("t", group="g", follow=False, auto_commit_s=5) as consumer:
        stream = ArrowStream(consumer._consumer, False, None)
        assert consumer._background.run(stream.take())
        consumer._background.call(lambda: consumer._member.leave("the test"))
        with pytest.raises(quorumlog.AssignmentLost):
            consumer._background.run(stream.take())
        assert read(consumer) == list(range(20))
        assert consumer.commit() == {("t", 0): 20}


def test_polars_still_iterates_over_a_member_which_then_commits(client):
    polars = pytest.importorskip("polars")
    with client.consumer("t", group="g", follow=False, auto_commit_s=5) as consumer:
        assert polars.DataFrame(consumer)["topic"].to_list() == ["t"] * 20
    with client.consumer("t", group="g", follow=False, auto_commit_s=5) as consumer:
        assert list(consumer) == []


@pytest.mark.parametrize(
    ("topic", "options", "advice"),
    [
        *(("t", {name: list}, "pass `group`") for name in ("on_assigned", "on_revoked", "on_lost")),
        ("t", {"ttl_s": 1}, "pass `group`"),
        ("t", {"instance": "a"}, "pass `group`"),
        ("t", {"rejoin_s": 1, "checkpoint": "c"}, "pass `group`"),
        (["t"], {"partitions": [0]}, "pass the name"),
        ("t*", {"topic_id": "1"}, "pass the name"),
        (["t"], {"start": 5}, "use `seek`"),
        (["t"], {"end": {0: 5}}, "use `seek`"),
        (["t"], {"group": "g", "partitions": [0]}, "omit partitions"),
        ("t*", {"group": "g", "key": "k"}, "use a checkpoint"),
    ],
)
def test_an_option_that_cannot_apply_is_refused_with_advice(client, topic, options, advice):
    with pytest.raises(InvalidArgument, match=advice):
        client.consumer(topic, **options)


def test_a_transaction_needs_a_group(client):
    consumer = client.consumer("t", checkpoint="c", auto_commit_s=None)
    with pytest.raises(InvalidArgument, match=r"consumer\(topic, group="):
        consumer.transaction()


def test_the_member_of_an_event_store_needs_a_group(client):
    with pytest.raises(InvalidArgument, match="group must be a str"):
        client.event_store("events").group_consumer(None)


def test_a_seek_before_the_start_counts_although_another_topic_cannot_be_opened(client):
    client.create_topic("u")
    client.append_at("u", 0, 0, [b"a", b"b"])
    client.commit_checkpoint("u", "c", {0: 0})
    client.delete_before("u", 0, 1)
    consumer = client.consumer(["t", "u"], checkpoint="c", follow=False, auto_commit_s=None)
    consumer.seek("t", 0, 18)
    consumer.seek("t", 0, 19)
    with pytest.raises(quorumlog.OffsetOutOfRange):
        consumer.open()
    consumer.seek("u", 0, "earliest")
    assert sorted((each.topic, each.offset) for each in consumer) == [("t", 19), ("u", 1)]
