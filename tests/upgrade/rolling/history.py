"""Compares what the programs of ``load.py`` were told with what the cluster has at the end."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self

from quorumlog import JSON, Client

PARTITIONS = 3

Observations = Mapping[str, Sequence[Sequence[Any]]]
"""Of one program, by kind, in their order."""


def prepare(client: Client) -> None:
    client.create_topic("records", PARTITIONS)
    client.create_topic("copies", PARTITIONS)
    client.create_topic("counts")
    for table in ("counter", "mirror", "guarded"):
        client.table(table, codec=JSON).put("count", 0)


@dataclass
class Stored:
    """The values of each partition or stream, and the numbers in the tables."""

    records: list[list[str]]
    copies: list[list[str]]
    counts: list[str]
    events: list[str]
    counter: int
    mirror: int
    guarded: int

    @classmethod
    def read(cls, client: Client) -> Self:
        def values(topic: str) -> list[list[str]]:
            found: list[list[str]] = [[] for _ in range(PARTITIONS)]
            with client.consumer(topic, follow=False) as consumer:
                for record in consumer:
                    found[record.partition].append(record.value.decode())
            return found

        def number(table: str) -> int:
            return client.table(table, codec=JSON).get_many(["count"])["count"].value

        events = [each.data for each in client.event_store("events").read("all")]
        numbers = map(number, ("counter", "mirror", "guarded"))
        return cls(values("records"), values("copies"), values("counts")[0], events, *numbers)


def violations(stored: Stored, programs: Mapping[str, Observations]) -> Iterator[str]:
    """Everything that is lost, doubled or out of order, once the readers have caught up."""
    for values in (*stored.records, stored.events, stored.counts):
        yield from _out_of_order(values)
    yield from _doubled("record", [value for values in stored.records for value in values])
    if stored.copies != stored.records:
        yield "the group has not copied each record once and in order"
    if not stored.counter == stored.mirror == len(stored.counts):
        yield f"the transactions count {stored.counter}, {stored.mirror} and {len(stored.counts)}"
    for name, seen in programs.items():
        yield from (f"{name}: {each}" for each in _of_program(stored, seen))

    def of_all(kind: str) -> list[Sequence[Any]]:
        return [each for seen in programs.values() for each in seen.get(kind, ())]

    yield from _of_locks(stored, of_all("locked"))
    yield from _of_queue(stored, of_all("received"), of_all("accepted"))


def _of_program(stored: Stored, seen: Observations) -> Iterator[str]:
    for partition, offset, value in seen["produced"]:
        if stored.records[partition][offset : offset + 1] != [value]:
            yield f"record {value} is not at {partition}/{offset}"
    for version, value in seen["appended"]:
        if stored.events[version : version + 1] != [value]:
            yield f"event {value} does not have version {version}"
    for number, value in seen["counted"]:
        if stored.counts[number - 1 : number] != [value]:
            yield f"transaction {value} does not have number {number}"
    for kind, values in (("append_refused", stored.events), ("count_refused", stored.counts)):
        for value in {value for (value,) in seen.get(kind, ())}.intersection(values):
            yield f"{value} has taken effect after {kind}"
    for number, values in enumerate(stored.records):
        consumed = [(at, value) for partition, at, value in seen["consumed"] if partition == number]
        if consumed != [*enumerate(values)]:
            yield f"the consumer has not read partition {number} as it is stored"
    if [*map(tuple, seen["subscribed"])] != [*enumerate(stored.events)]:
        yield "the subscription has not read the events as they are stored"


def _of_locks(stored: Stored, locked: Sequence[Sequence[int]]) -> Iterator[str]:
    yield from _doubled("token", [token for _, token in locked])
    numbers = [number for number, _ in sorted(locked, key=lambda each: each[1])]
    if numbers != sorted(set(numbers)) or stored.guarded < max(numbers):
        yield "the holders of the lock have not counted in the order of their tokens"


def _of_queue(
    stored: Stored, received: Sequence[Sequence[Any]], accepted: Sequence[Sequence[Any]]
) -> Iterator[str]:
    yield from _doubled("delivery", [tuple(each) for each in received])
    records = {value for values in stored.records for value in values}
    for value in records.symmetric_difference(value for value, _ in received):
        yield f"job {value} is lost, or is no record"
    last_attempts = {value: attempt for value, attempt in sorted(received)}
    for value, attempt in accepted:
        if last_attempts[value] != attempt:
            yield f"job {value} was delivered again after it was accepted"


def _out_of_order(values: Sequence[str]) -> Iterator[str]:
    last: dict[str, int] = {}
    for value in values:
        program, number = value.split("-")
        if int(number) <= last.get(program, -1):
            yield f"{value} is stored after {program}-{last[program]}"
        last[program] = int(number)


def _doubled(what: str, values: Sequence[object]) -> Iterator[str]:
    return (f"{what} {each} exists {n} times" for each, n in Counter(values).items() if n > 1)
