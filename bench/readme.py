"""The README's table of figures, which quotes docs/benchmarks.md.

Publishing a part that it quotes writes it again.
"""

import re
from collections.abc import Iterator
from typing import Final

from bench.markdown import first_table, markdown_table, part_of

QUOTED_PARTS: Final = ("peers", "steady", "reading", "directory")

_OURS: Final = "quorumlog"
_SYSTEMS: Final = (_OURS, "Kafka", "JetStream", "etcd", "SQLite")
_PEER_ROWS: Final = {
    "one record, p50": "Send one record and wait, p50",
    "produce one by one": "Produce 100 B, a call for each record",
    "produce 1 KiB": "Produce 1 KiB in batches",
    "leader killed": "Failover after `kill -9`",
    "memory of three nodes": "Memory of three nodes",
}
_STEADY_LOADS: Final = ("2,000/s, 1 partition", "2,000/s, 100 partitions")
_REPLAY_READERS: Final = {
    ("`for`", "3 nodes"): _OURS,
    ("confluent-kafka, `poll`", "Kafka"): "Kafka",
    ("confluent-kafka, `consume`", "Kafka"): "Kafka",
    ("nats-py", "JetStream"): "JetStream",
}

_Row = tuple[str, dict[str, str]]
"""A title, and the figure of each system that has one."""


def summary(page: str) -> str:
    """The same rows whichever system leads in them.

    A choice of rows could flatter quorumlog. So the text below the table names the other rows of
    the comparison that a peer wins.
    """
    peers, steady, reading, directory = (part_of(page, part) for part in QUOTED_PARTS)
    bests = {row["best figure"]: row for row in first_table(peers)}
    one_record, one_by_one, batches, failover, memory = (
        (title, _peer_figures(bests.get(name, {}))) for name, title in _PEER_ROWS.items()
    )
    rows = [
        one_record,
        one_by_one,
        batches,
        *_deliveries(steady),
        _replay(reading),
        _command(directory),
        failover,
        memory,
    ]
    table = markdown_table(["", *_SYSTEMS], [[title, *_cells(figures)] for title, figures in rows])
    machines = re.findall(r"([^;\n]+, \d+ CPUs)", "\n".join((peers, steady, reading, directory)))
    text = (
        "Three nodes and the clients share one machine "
        f"({' or '.join(sorted({machine.strip() for machine in machines}))}). "
        f"Clients run in Python unless noted, and the best figure is bold.\n\n{table}"
    )
    leads = [
        f"*{name}* ({system})"
        for name, row in bests.items()
        for system in _SYSTEMS
        if name not in _PEER_ROWS and "**" in row.get(system, "") and "**" not in row.get(_OURS, "")
    ]
    return f"{text}\nA peer also leads in {', '.join(leads)}.\n" if leads else text


def _peer_figures(row: dict[str, str]) -> dict[str, str]:
    """``570/s (Java; Python: 279/s)`` becomes ``570/s (Java)``."""
    cells = {system: row.get(system, "").replace("**", "") for system in _SYSTEMS}
    return {system: re.sub(r";.*\)", ")", cell) for system, cell in cells.items()}


def _deliveries(steady: str) -> Iterator[_Row]:
    for load in _STEADY_LOADS:
        figures = {
            row["system"]: re.sub(r"; [\d,.]+", "", row["to delivery, p50; p99"]) or "failed"
            for row in first_table(steady)
            if row["load"] == load
        }
        yield f"Producer to consumer, p50 at {load}", figures


def _replay(reading: str) -> _Row:
    figures = {
        _REPLAY_READERS[row["reader"], row["at"]]: row["one-record batches"]
        for row in first_table(reading)
        if row["partitions"] == "1" and (row["reader"], row["at"]) in _REPLAY_READERS
    }
    return "Replay in a loop, records sent one at a time", figures


def _command(directory: str) -> _Row:
    """The first such row measures one process."""
    row = next(row for row in first_table(directory) if row["what"] == "`execute` of an aggregate")
    ours, theirs = row["measured"], row["compared"].partition("SQLite (")[2]
    figures = {_OURS: ours.partition(";")[0], "SQLite": theirs.partition(";")[0]}
    return "Event store in a directory, one command at a time", figures


def _cells(figures: dict[str, str]) -> list[str]:
    """The highest rate, or the lowest time or size, is bold. A row has one unit."""
    cells = [figures.get(system, "") for system in _SYSTEMS]
    found = (re.match(r"[\d,.]+", cell) for cell in cells)
    numbers = {match.string: float(match[0].replace(",", "")) for match in found if match}
    choose = max if any("/s" in cell for cell in numbers) else min
    best = choose(numbers.values(), default=None)
    return [f"**{cell}**" if cell in numbers and numbers[cell] == best else cell for cell in cells]
