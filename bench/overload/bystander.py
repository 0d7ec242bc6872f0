"""A calm client in its own process: it holds a lock, and is a member of two consumer groups."""

import asyncio
import multiprocessing
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from typing import Any, Final

from bench.overload.cluster import READ, TABLE, Node
from quorumlog import AsyncClient, QuorumlogError

_TTL_S: Final = 6
"""The shortest session timeout that Kafka allows. It is shorter than a run."""
_START_S: Final = 60
_HELD: Final = ("lock", "group", "Kafka group")


@contextmanager
def bystander(nodes: list[Node]) -> Iterator[Callable[[], set[str]]]:
    """Yields a function that returns what the bystander was without since the previous call."""
    context = multiprocessing.get_context("spawn")
    reports, theirs = context.Pipe(duplex=False)
    process = context.Process(target=_main, args=(nodes, theirs), daemon=True)
    missing = set(_HELD)

    def losses() -> set[str]:
        lost = set(missing)
        while reports.poll():
            what, is_held = reports.recv()
            if is_held:
                missing.discard(what)
            else:
                missing.add(what)
                lost.add(what)
        return lost

    process.start()
    theirs.close()
    try:
        while missing:
            if not reports.poll(_START_S):
                raise TimeoutError(f"the bystander did not get its {', '.join(missing)}")
            losses()
        yield losses
    finally:
        process.kill()
        process.join()
        reports.close()


def _main(nodes: list[Node], reports: Connection) -> None:
    async def run() -> None:
        async with AsyncClient(*(node.grpc for node in nodes)) as client:
            await asyncio.gather(
                _hold_lock(client, reports),
                _stay_in_group(client, reports),
                _stay_in_kafka_group(nodes, reports),
            )

    asyncio.run(run())


async def _hold_lock(client: AsyncClient, reports: Connection) -> None:
    while True:
        with suppress(QuorumlogError):
            held = await client.table(TABLE).lock("bystander", ttl_s=_TTL_S).acquire()
            reports.send(("lock", True))
            await held.lost.wait()
            reports.send(("lock", False))


async def _stay_in_group(client: AsyncClient, reports: Connection) -> None:
    while True:
        with suppress(QuorumlogError):
            async with client.consumer(
                READ,
                group="bystander",
                ttl_s=_TTL_S,
                on_assigned=lambda _: reports.send(("group", True)),
                on_lost=lambda _: reports.send(("group", False)),
                auto_commit_s=5,
            ) as consumer:
                async for _ in consumer:
                    pass
        reports.send(("group", False))


async def _stay_in_kafka_group(nodes: list[Node], reports: Connection) -> None:
    import confluent_kafka

    kafka: Any = confluent_kafka
    consumer = kafka.Consumer(
        {
            "bootstrap.servers": nodes[0].kafka,
            "group.id": "kafka-bystander",
            "session.timeout.ms": _TTL_S * 1000,
            "heartbeat.interval.ms": _TTL_S * 1000 // 3,
        }
    )
    consumer.subscribe(
        [READ],
        on_assign=lambda *_: reports.send(("Kafka group", True)),
        on_revoke=lambda *_: reports.send(("Kafka group", False)),
    )
    while True:
        consumer.poll(0)
        await asyncio.sleep(0.1)
