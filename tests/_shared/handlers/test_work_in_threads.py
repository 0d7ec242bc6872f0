"""``work`` of synchronous consumers, of subscriptions, and of the command."""

import signal
import subprocess
import sys
import threading

import pytest

import quorumlog
from quorumlog.eventstore import NewEvent


@pytest.fixture
def client():
    with quorumlog.connect("memory:") as client:
        client.create_topic("in")
        client.create_topic("out")
        with client.producer("in") as producer:
            producer.send_many([(b"%d" % (n % 9), b"%d" % n) for n in range(100)])
        yield client


def test_a_single_handler_and_the_callbacks_run_in_the_calling_thread(client):
    threads = set()

    def note(_):
        threads.add(threading.current_thread())

    with client.consumer("in", group="g", follow=False, on_assigned=note) as consumer:
        consumer.work(note)
    assert threads == {threading.current_thread()}
    assert client.group("g").describe().lag == 0


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit, StopIteration])
def test_an_interrupted_record_is_next(client, error):
    def handle(record):
        if record.offset == 40:
            raise error

    with pytest.raises(error), client.consumer("in", checkpoint="c") as consumer:
        consumer.work(handle)
    with client.consumer("in", checkpoint="c") as consumer:
        assert consumer.position(0) == 40


@pytest.mark.parametrize("concurrency", [1, 4])
def test_a_stopped_pipeline_has_stored_each_output_once(client, concurrency):
    def handle(records):
        for record in records:
            producer.produce(record.value)
            if record.offset == 30:
                consumer.stop()

    with client.producer("out") as producer:
        for _ in range(2):
            with client.consumer("in", group="g", follow=False) as consumer:
                consumer.work(handle, batch_size=3, concurrency=concurrency)
        with client.consumer("out", follow=False) as outputs:
            assert sorted(int(each.value) for each in outputs) == list(range(100))


@pytest.mark.parametrize("is_embedded", [True, False])
def test_a_subscription_continues_at_the_event_that_failed(client, tmp_path, is_embedded):
    seen, saved, dead = [], [], []

    def handle(event):
        assert subscription.position <= event.position
        if event.position == 6:
            raise KeyError
        seen.append(event.position)

    with quorumlog.open_event_store(tmp_path) if is_embedded else client.event_store("e") as store:
        store.append("s", *[NewEvent({}, "t") for _ in range(10)])
        with store.subscribe() as subscription:
            with pytest.raises(KeyError):
                subscription.work(handle, on_commit=saved.append)
            assert subscription.position == saved[-1] == 6
            subscription.work(
                handle,
                follow=False,
                concurrency=2,
                on_dead_letter=lambda event, _: dead.append(event.position),
            )
            assert (subscription.position, dead) == (10, [6])
    assert seen == [0, 1, 2, 3, 4, 5, 7, 8, 9]


async def test_a_subscription_with_asyncio_gets_batches():
    sizes = []

    async def handle(events):
        sizes.append(len(events))

    async with quorumlog.connect_async("memory:") as client, client.event_store("e") as store:
        await store.append("s", *[NewEvent({}, "t") for _ in range(10)])
        async with store.subscribe() as subscription:
            await subscription.work(handle, batch_size=4, follow=False)
            assert (sizes, subscription.position) == ([4, 4, 2], 10)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "prefix"), [("--consumer-group", ""), ("--checkpoint", "async ")])
def test_the_command_continues_at_the_record_that_failed(tmp_path, kind, prefix):
    (tmp_path / "app.py").write_text(f"{prefix}def handle(record): print(int(record.value))")
    address = f"file:{tmp_path}/data"

    def run(*options):
        command = [sys.executable, "-m", "quorumlog", "work", "app:handle", "--server", address]
        command += ["--topic", "in", kind, "g", "--no-follow", *options]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout

    with quorumlog.connect(address) as client:
        client.create_topic("in")
        with client.producer("in") as producer:
            producer.send_many([b"1", b"x", b"3"])
        assert run() == (1, "1\n")
        assert run("--dead-letter-topic", "dead") == (0, "3\n")


def test_a_signal_in_the_waiting_thread_lets_the_handlers_finish(client):
    seen = []

    def interrupt(*_):
        raise KeyboardInterrupt

    def handle(record):
        if record.offset == 30:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        seen.append(record.offset)

    previous = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with pytest.raises(KeyboardInterrupt), client.consumer("in", group="g") as consumer:
            consumer.work(handle, concurrency=4)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert sorted(seen) == list(range(100 - client.group("g").describe().lag))


def test_a_close_after_work_calls_on_revoked():
    revoked = []
    with quorumlog.connect("memory:") as own:
        own.create_topic("in")
        own.append_at("in", 0, 0, [b"1"])
        with own.consumer("in", group="g", on_revoked=revoked.extend) as consumer:
            consumer.work(lambda _: consumer.stop())
    assert revoked == [("in", 0)]


def test_errors_of_the_setup_make_no_dead_letters(client):
    def denied(_):
        raise quorumlog.PermissionDenied("no rule allows it")

    def transact(_):
        with consumer.transaction() as transaction:
            transaction.append("out", b"")

    with client.consumer("in", group="g", follow=False) as consumer:
        for handler, message in [
            (lambda _: client.producer("missing").send(b""), "missing"),
            (denied, "no rule"),
            (lambda: None, "one argument"),
            (transact, "concurrency=1"),
        ]:
            with pytest.raises(quorumlog.QuorumlogError, match=message):
                consumer.work(handler, concurrency=2, dead_letter_topic="out")
    assert client.group("g").describe().lag == 100
    assert not list(client.consumer("out", follow=False))


def test_a_handler_that_was_waited_for_is_committed(client):
    def handle(_):
        consumer.stop()
        for _ in range(20):  # the event loop gets its turns to act on the stop
            producer.send(b"")
        producer.produce(b"")

    with client.consumer("in", group="g") as consumer, client.producer("out") as producer:
        consumer.work(handle, grace_s=0)
    assert client.group("g").describe().lag == 99


def test_a_transaction_of_a_handler_works_with_automatic_commits(client):
    def handle(record):
        with consumer.transaction() as transaction:
            transaction.append("out", record.value)
            if record.offset == 40:
                raise KeyError

    consumer = client.consumer("in", group="g", auto_commit_s=0.01)
    with consumer, pytest.raises(KeyError):
        consumer.work(handle)
    assert client.group("g").describe().lag == 60
    assert len(list(client.consumer("out", follow=False))) == 40


@pytest.mark.parametrize("options", [{"group": "g"}, {"checkpoint": "c"}])
def test_follow_must_agree_with_the_consumer(client, options):
    seen = []
    refusal = pytest.raises(quorumlog.InvalidArgument, match=r"consumer\(..., follow=False")
    with client.consumer("in", **options) as consumer, refusal:
        consumer.work(seen.append, follow=False)
    with client.consumer("in", follow=False, **options) as consumer:
        consumer.work(seen.append, follow=False)
    assert len(seen) == 100
