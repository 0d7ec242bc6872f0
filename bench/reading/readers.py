"""All other readers, on one-record batches and on large ones; and a topic ten times as long."""

import asyncio
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

import uvloop

from bench.figures import Scale, in_turns, median_ratio, three_digits
from bench.loads.steady import settle
from bench.markdown import markdown_list, markdown_table
from bench.peers.processes import server_pids
from bench.reading import event_readers, growth, stored_topics, topic_readers, writing
from bench.reading.records import RECORD_BYTES, make_values
from bench.reading.site import Sites
from bench.reading.timings import RATE_TITLES, SHARE_OF_LARGE, Timing, goal_line, measure
from bench.report import Report, heading, say
from bench.s3_server import find_seaweedfs
from examples.local_cluster import LocalCluster
from quorumlog import Client, RecordData

_RECORDS: Final = 50_000
_SHORT_TOPIC: Final = 100_000
_GROWTH: Final = 10


def measure_readers(directory: Path, scale: Scale) -> Report:
    directory = directory.absolute()
    values = make_values(scale.count(_RECORDS, multiple_of=100))
    notes = [f"The topics have {len(values):,} records of {RECORD_BYTES} B."]
    groups: list[Callable[[Sites], Iterable[Timing]]] = [
        topic_readers.on_cluster,
        event_readers.on_cluster,
        event_readers.in_directory,
        event_readers.embedded,
        stored_topics.encrypted,
        stored_topics.compacted,
    ]
    weed = find_seaweedfs()
    if weed is None:
        notes.append("The bucket is left out, because SeaweedFS is not installed.")
    else:
        groups.append(partial(stored_topics.in_bucket, weed))
    timings: list[Timing] = []
    # One loop: grpcio reports the end of a cancelled stream later, and to the loop that opened it.
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        for group in groups:
            with ExitStack() as stack:
                found = list(group(Sites(directory, values, runner, stack)))
                runner.run(settle(server_pids(directory)))
                measure(found, scale.repeats)
            timings += found
        runs = _growth(directory / "growth", runner, scale)
    return report_of(timings, runs, notes, scale)


def report_of(
    timings: Sequence[Timing],
    runs: Mapping[int, Sequence[growth.Run]],
    notes: Sequence[str],
    scale: Scale,
) -> Report:
    """``runs`` are those of the short and of the long topic, by their numbers of records."""
    rates = markdown_table(
        ["reader", "at", *RATE_TITLES], [[it.reader, it.place, *it.cells()] for it in timings]
    )
    goals = "".join(
        goal_line(f"{it.reader}, {it.place}", it.share_of_large, SHARE_OF_LARGE, "large batches")
        for it in timings
    )
    short, long = (list(zip(*each, strict=True)) for each in runs.values())
    rows = [
        [f"{count:,}", *(three_digits(median(column)) for column in columns)]
        for count, columns in zip(runs, (short, long), strict=True)
    ]
    rows.append(["ratio", *(f"{ratio:.2f}" for ratio in map(median_ratio, long, short))])
    titles = ["one-record batches", "seconds", "peak of the client, MiB", "peak of the node, MiB"]
    goals += f"Goal of the long topic: {_GROWTH} x the time of the short one, in the same memory\n"
    parts = [f"{heading(scale)}\n", rates, markdown_list(notes), markdown_table(titles, rows)]
    return Report("\n".join(parts), goals=goals)


def _growth(directory: Path, runner: asyncio.Runner, scale: Scale) -> dict[int, list[growth.Run]]:
    short = scale.count(_SHORT_TOPIC)
    values, reads = make_values(_GROWTH * short), {}
    with LocalCluster(directory, 1) as node, Client(*node.servers) as client:
        for count in (short, len(values)):
            topic = f"growth.{count}"
            say(f"filling {topic}")
            client.create_topic(topic)
            runner.run(writing.fill(node.servers, topic, list(map(RecordData, values[:count])), 1))
            writing.check_topic(client, topic, count, 1)
            reads[count] = partial(growth.run, node, topic, zlib.crc32(b"".join(values[:count])))
        say(f"reading both topics in {scale.repeats} rounds")
        return dict(zip(reads, in_turns(scale.repeats, *reads.values()), strict=True))
