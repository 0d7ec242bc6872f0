"""A service that copies the topic ``NAME-in`` to ``NAME-out``, as a user would write it.

It has a loop, or uses ``work`` with batches and concurrency.

SIGTERM stops it. The other signals make it fail:

=======  ==================================================================================
SIGINT   Ctrl-C
SIGHUP   ``sys.exit`` in a signal handler
SIGUSR1  the next record raises an exception, before it has an output
SIGUSR2  synchronous: a signal handler raises an exception; asyncio: all tasks are cancelled
=======  ==================================================================================
"""

import asyncio
import random
import signal
import sys
import time

import quorumlog

address, name, ttl_s, form, client_kind, outermost, method = sys.argv[1:]
has_begun = must_fail = False
WORK = {"concurrency": 4, "batch_size": 5, "batch_wait_s": 0.01}


def transform(record):
    global has_begun
    if not has_begun:
        has_begun = True
        print("working", flush=True)
    time.sleep(0.001)
    if must_fail:
        fail()
    return record.value


def fail(*_):
    raise RuntimeError("planned failure")


def fail_at_next_record(*_):
    global must_fail
    must_fail = True


def cancel_all_tasks():
    for task in asyncio.all_tasks():
        task.cancel()


def consumer_and_producer(client):
    consumer = client.consumer(f"{name}-in", group=name, ttl_s=float(ttl_s), auto_commit_s=0.1)
    signal.signal(signal.SIGTERM, lambda *_: consumer.stop())
    return consumer, client.producer(f"{name}-out")


def copy():
    def forward(records):
        for record in records:
            getattr(producer, method)(transform(record), key=record.key)

    def handle(records):
        time.sleep(random.uniform(0, 0.02))  # so that batches overtake each other
        forward(records)

    signal.signal(signal.SIGUSR2, fail)
    with quorumlog.connect(address) as client:
        consumer, producer = consumer_and_producer(client)
        outer, inner = (consumer, producer) if outermost == "consumer" else (producer, consumer)
        with outer, inner:
            if form == "work":
                consumer.work(handle, **WORK)
            else:
                forward(consumer)


async def copy_async():
    async def forward(record):
        await getattr(producer, method)(transform(record), key=record.key)

    async def handle(records):
        await asyncio.sleep(random.uniform(0, 0.02))
        for record in records:
            await forward(record)

    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR2, cancel_all_tasks)
    async with quorumlog.connect_async(address) as client:
        consumer, producer = consumer_and_producer(client)
        outer, inner = (consumer, producer) if outermost == "consumer" else (producer, consumer)
        async with outer, inner:
            if form == "work":
                await consumer.work(handle, **WORK)
            else:
                async for record in consumer:
                    await forward(record)


signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits SIG_IGN
signal.signal(signal.SIGHUP, lambda *_: sys.exit("planned exit"))
signal.signal(signal.SIGUSR1, fail_at_next_record)
if client_kind == "asyncio":
    asyncio.run(copy_async())
else:
    copy()
