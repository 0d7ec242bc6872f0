"""A member of the service in ``test_database_outage.py``. It stores scans in PostgreSQL.

Its arguments are the address of a node, the database's URL, and ``threads`` or ``asyncio``. Each
call of its handler that returns or finds the database down prints a line of JSON.
"""

import asyncio
import json
import os
import signal
import sys
from contextlib import contextmanager

import psycopg

import quorumlog

SERVER, DATABASE, KIND = sys.argv[1:]
# A commit can take effect although the connection breaks, so the statement must be idempotent.
INSERT = "INSERT INTO scans (parcel, number, grams) VALUES (%s, %s, %s) ON CONFLICT DO NOTHING"
READING = {
    "codec": quorumlog.Codec(lambda scan: json.dumps(scan).encode(), json.loads),
    "ttl_s": 60,
}
WORK = {
    "concurrency": 4,
    "batch_size": 20,
    "max_attempts": 2,
    "retry_delay_s": 0.05,
    "dead_letter_topic": "bad-scans",
}


def report(**outcome):
    os.write(sys.stdout.fileno(), json.dumps(outcome).encode() + b"\n")


@contextmanager
def rows_of(records):
    rows = []
    for record in records:
        scan = record.value
        scan["weight"] *= 1000  # a retry must not see this change
        rows.append((int(record.key), scan["number"], scan["weight"]))
    try:
        yield rows
    except (psycopg.DataError, psycopg.IntegrityError):
        raise
    except psycopg.Error as error:
        report(postponed=rows)
        raise quorumlog.RetryLater("the database is down") from error
    report(finished=rows)


def in_threads():
    def store(records):
        with rows_of(records) as rows, psycopg.connect(DATABASE) as connection:
            for row in rows:
                connection.execute(INSERT, row)

    with (
        quorumlog.connect(SERVER) as client,
        client.consumer("scans", group="tracker", **READING) as consumer,
    ):
        signal.signal(signal.SIGTERM, lambda *_: consumer.stop())
        consumer.work(store, **WORK)


async def in_tasks():
    async def store(records):
        with rows_of(records) as rows:
            async with await psycopg.AsyncConnection.connect(DATABASE) as connection:
                for row in rows:
                    await connection.execute(INSERT, row)

    async with (
        quorumlog.connect_async(SERVER) as client,
        client.consumer("scans", group="tracker", **READING) as consumer,
    ):
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, consumer.stop)
        await consumer.work(store, **WORK)


if KIND == "threads":
    in_threads()
else:
    asyncio.run(in_tasks())
