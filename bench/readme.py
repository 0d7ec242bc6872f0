"""The README's table of figures, which quotes docs/benchmarks.md.

Publishing a table that it quotes writes it again.
"""

import re
from typing import Final

from bench.markdown import first_table, markdown_table, part_of

QUOTED_PARTS: Final = ("peers", "steady", "directory")

_OURS: Final = "quorumlog"
_WITHOUT_FSYNC: Final = "Kafka without fsync"
_SYSTEMS: Final = (_OURS, "Kafka", _WITHOUT_FSYNC, "JetStream", "etcd", "SQLite")
PEER_ROWS: Final = {
    "one record, p50": "Send one record and wait, p50",
    "produce one by one": "Produce 100 B, a call for each record",
    "produce 1 KiB": "Produce 1 KiB in batches",
    "leader killed": "Failover after `kill -9`",
    "leader silent": "Failover after the leader falls silent",
    "consume one-record batches": "100 B that were sent one at a time",
    "consume 100 B": "100 B that were sent in batches",
    "consume 1 KiB": "1 KiB that were sent in batches",
}


def summary(page: str) -> str:
    """The same rows whichever system leads in them.

    A choice of rows could flatter quorumlog. So the text below the table names the other rows of
    the comparison that a peer wins.
    """
    peers, steady, directory = (part_of(page, part) for part in QUOTED_PARTS)
    bests = {row["best figure"]: row for row in first_table(peers)}
    one_record, one_by_one, batches, killed, silent, *replays = (
        (title, _peer_figures(bests.get(name, {}))) for name, title in PEER_ROWS.items()
    )
    light, spread = "2,000/s, 1 partition", "2,000/s, 100 partitions"
    delivery = "to delivery, p50; p99"
    purposes = {
        "Produce and consume": [
            one_record,
            (f"To the consumer, p50 at {light}", _steady(steady, light, delivery)),
            (f"To the consumer, p50 at {spread}", _steady(steady, spread, delivery)),
            one_by_one,
            batches,
            killed,
            silent,
            ("Memory of three nodes", _steady(steady, light, "memory of nodes")),
        ],
        "Replay": replays,
        "Embedded event store": [
            ("Load and append, exclusive directory", _command(directory, "exclusive")),
            ("The same, with streams in no cache", _command(directory, "in no cache")),
            ("Load and append, shared directory", _command(directory, "1 process")),
            ("Load and append, `open_event_store`", _command(directory, "open_event_store")),
        ],
    }
    rows = []
    for purpose, its_rows in purposes.items():
        rows.append([f"**{purpose}**", *[""] * len(_SYSTEMS)])
        rows += [[title, *_cells(figures)] for title, figures in its_rows if any(figures.values())]
    machines = re.findall(r"([^;\n]+, \d+ CPUs)", "\n".join((peers, steady, directory)))
    text = (
        "Three nodes and the clients share one machine "
        f"({' or '.join(sorted({machine.strip() for machine in machines}))}). "
        "Clients run in Python unless noted. The best figure with fsync is bold.\n\n"
        f"{markdown_table(['', *_SYSTEMS], rows)}"
    )
    leads = [
        f"*{name}* ({system})"
        for name, row in bests.items()
        for system in _SYSTEMS
        if name not in PEER_ROWS and "**" in row.get(system, "") and "**" not in row.get(_OURS, "")
    ]
    return f"{text}\nA peer also leads in {', '.join(leads)}.\n" if leads else text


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


def _command(directory: str, situation: str) -> dict[str, str]:
    """The first such row."""
    for row in first_table(directory):
        if row["what"].startswith("Load a stream") and situation in row["configured"]:
            peer, _, figures = row["compared"].partition("SQLite (")
            library = " (`eventsourcing`)" if "`eventsourcing`" in peer else ""
            return {
                _OURS: row["measured"].partition(";")[0],
                "SQLite": figures.partition(";")[0] + library,
            }
    return {}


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
