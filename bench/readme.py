"""The README's figures, which quote docs/benchmarks.md.

Publishing a table that they quote writes them again.
"""

import re
from typing import Final

from bench.markdown import first_table, markdown_table, part_of

QUOTED_PARTS: Final = ("peers", "steady", "busy")

_OURS: Final = "quorumlog"
_WITHOUT_FSYNC: Final = "Kafka without fsync"
_SYSTEMS: Final = (_OURS, "Kafka", _WITHOUT_FSYNC, "JetStream")
PEER_ROWS: Final = {
    "one record, p50": "Send one record and wait, p50",
    "produce 1 KiB": "Produce 1 KiB in batches",
    "consume 100 B": "Replay 100 B",
    "leader killed": "Failover after `kill -9`",
}
ADVANTAGES: Final = {
    "one record, p50": "acknowledges a single record sooner",
    "one record, p99": "has fewer slow writes",
    "produce one by one": "takes more small records a second",
    "produce 1 KiB": "takes more large records a second",
    "consume one-record batches": "reads faster",
    "consume 100 B": "reads faster",
    "consume 1 KiB": "reads faster",
    "leader killed": "replaces a killed leader sooner",
    "leader silent": "replaces a frozen leader sooner",
}
"""What it means to win a row of the comparison, for a reader who has not seen that."""


def summary(page: str) -> str:
    """The same rows whichever system leads in them.

    A choice of rows could flatter quorumlog. So the text below the table names the other rows of
    the comparison that a peer wins.
    """
    peers, steady, busy = (part_of(page, part) for part in QUOTED_PARTS)
    bests = {row["best figure"]: row for row in first_table(peers)}
    one_record, *others = (
        (title, _peer_figures(bests.get(name, {}))) for name, title in PEER_ROWS.items()
    )
    light, spread = "2,000/s, 1 partition", "2,000/s, 100 partitions"
    loads = (light, spread, "10,000/s, 1 partition", "10,000/s, 100 partitions")
    figures = [
        one_record,
        *(
            (f"To the consumer, p50 at {load}", _steady(steady, load, "to delivery, p50; p99"))
            for load in loads
        ),
        *others,
        (f"Memory of all nodes at {light}", _steady(steady, light, "memory of nodes")),
        ("The same with 100 partitions", _steady(steady, spread, "memory of nodes")),
    ]
    rows = [[title, *_cells(each)] for title, each in figures if any(each.values())]
    machines = re.findall(r"([^;\n]+, \d+ CPUs)", "\n".join((peers, steady, busy)))
    heading = (
        "Three nodes and the clients share one machine "
        f"({' or '.join(sorted({machine.strip() for machine in machines}))}). "
        "Clients run in Python unless noted. The best figure with fsync is bold.\n"
    )
    table = markdown_table(["", *_SYSTEMS], rows)
    return "\n".join(filter(None, [heading, table, _other_leads(bests), _event_store(busy)]))


def _other_leads(bests: dict[str, dict[str, str]]) -> str:
    """Where a peer wins, and the README's table lacks its row or column."""
    leads: dict[str, list[str]] = {}
    for name, row in bests.items():
        winners = [system for system, cell in row.items() if "**" in cell]
        for system in winners:
            if _OURS not in winners and not (name in PEER_ROWS and system in _SYSTEMS):
                leads.setdefault(system, []).append(ADVANTAGES[name])
    if not leads:
        return ""
    sentences = [f"{system} {_listed(each)}." for system, each in leads.items()]
    return f"Other systems also win some tests that this table omits. {' '.join(sentences)}\n"


def _listed(phrases: list[str]) -> str:
    *first, last = dict.fromkeys(phrases)
    return f"{', '.join(first)} and {last}" if first else last


def _event_store(busy: str) -> str:
    """Every row of the busy store, with the first figure of its cells."""
    measured = first_table(busy)
    if not measured:
        return ""
    system, alone, together, _, cpu = measured[0]
    figures = [{title: cell.partition(";")[0] for title, cell in row.items()} for row in measured]
    table = markdown_table(
        [system, alone, together, f"servers' CPU time for each, {cpu}"],
        [[row[system], row[alone], row[together], f"{row[cpu]} µs"] for row in figures],
    )
    return (
        "In a [busy event store](docs/benchmarks.md#a-busy-event-store), each command loads "
        "another stream of ten events, and appends one. Systems have one node unless noted.\n\n"
        f"{table}"
    )


def _peer_figures(row: dict[str, str]) -> dict[str, str]:
    """``570/s (Java; Python: 279/s)`` becomes ``570/s (Java)``."""
    cells = {system: row.get(system, "").replace("**", "") for system in _SYSTEMS}
    return {system: re.sub(r";.*\)", ")", cell) for system, cell in cells.items()}


def _steady(steady: str, load: str, column: str) -> dict[str, str]:
    """``4.24; 8.72 ms`` becomes ``4.24 ms``."""
    return {
        row["system"]: re.sub(r"; [\d,.]+", "", row[column]) or "failed"
        for row in first_table(steady)
        if row["load"] == load and column in row
    }


def _cells(figures: dict[str, str]) -> list[str]:
    """The highest rate, or the lowest time or size, is bold. A row has one unit."""
    cells = {system: figures.get(system, "") for system in _SYSTEMS}
    numbers = {
        system: float(found[0].replace(",", ""))
        for system, cell in cells.items()
        if system != _WITHOUT_FSYNC and (found := re.match(r"[\d,.]+", cell))
    }
    choose = max if any("/s" in cells[system] for system in numbers) else min
    best = choose(numbers.values(), default=0.0)
    return [
        f"**{cell}**" if numbers.get(system) == best else cell for system, cell in cells.items()
    ]
