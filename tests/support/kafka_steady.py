"""Programs that produce and consume without a pause, while a test renews their credentials.

The arguments are the servers, the topic, the SASL mechanism, the user and the secret: a password,
or for OAUTHBEARER the path of a file with a token, which is read every 2 s. The producer is not
idempotent, and the consumer is in the group with the topic's name. A program prints a line when it
has received its first record. After a line of input, it waits for the rest, and prints a report.
"""

import asyncio
import json
import select
import sys
import time
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from subprocess import PIPE

import confluent_kafka

from support.kafka_java import compiled_programs, java

LIBRARIES = ("java", "librdkafka")
_WAIT_S = 120


@asynccontextmanager
async def steady_client(library, *arguments):
    """Enters when the program runs. Yields a dict that gets its report at the end: the number of
    records ``sent``, its ``errors``, and whether the producer ``has_reconnected``."""
    command = [sys.executable, "-m", __name__]
    if library == "java":
        command = java("SteadyClient", classes=await asyncio.to_thread(compiled_programs))
    process = await asyncio.create_subprocess_exec(
        *command, *map(str, arguments), stdin=PIPE, stdout=PIPE, cwd=Path(__file__).parents[1]
    )
    report = {}
    try:
        assert await asyncio.wait_for(process.stdout.readline(), _WAIT_S), f"{library} has failed"
        yield report
        process.stdin.write(b"\n")
        line = await asyncio.wait_for(process.stdout.readline(), _WAIT_S)
        assert line, f"{library} has thrown an exception"
        report |= json.loads(line)
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        process.stdin.close()
        await process.communicate()


def replace_token(path, token):
    new = path.with_suffix(".new")
    new.write_text(token)
    new.replace(path)


def _run_librdkafka(servers, topic, mechanism, user, secret):
    settings = {
        "bootstrap.servers": servers,
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": mechanism,
    }
    if mechanism == "OAUTHBEARER":
        settings["oauth_cb"] = lambda _: (Path(secret).read_text(), time.time() + 2)
    else:
        settings |= {"sasl.username": user, "sasl.password": secret}
    errors, statistics = set(), []
    producer = confluent_kafka.Producer(
        settings | {"statistics.interval.ms": 200, "stats_cb": statistics.append}
    )
    group = {"group.id": topic, "auto.offset.reset": "earliest", "auto.commit.interval.ms": 200}
    consumer = confluent_kafka.Consumer(settings | group)
    consumer.subscribe([topic])
    sent = received = 0
    is_sending = True
    while is_sending or (received < sent and not errors):
        is_sending = not select.select([sys.stdin], [], [], 0.005)[0]
        if is_sending:
            sent += 1
            producer.produce(topic, b"x", on_delivery=lambda it, _: it and errors.add(it.name()))
        producer.poll(0)
        for message in consumer.consume(1000, 0.005):
            if message.error():
                errors.add(message.error().name())
                continue
            if not received:
                print("running", flush=True)
            received += 1
    producer.flush()
    brokers = json.loads(statistics[-1])["brokers"].values()
    has_reconnected = any(each["connects"] > 1 for each in brokers if each["nodeid"] >= 0)
    report = {"sent": sent, "errors": sorted(errors), "has_reconnected": has_reconnected}
    print(json.dumps(report), flush=True)
    consumer.close()


if __name__ == "__main__":
    _run_librdkafka(*sys.argv[1:])
