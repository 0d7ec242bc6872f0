"""``python -m bench [PART]... [--quick] [--share X] [--rounds N] [--no-publish]``, from the
repository."""

import argparse
import shutil
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from bench.aggregates import measure_aggregates
from bench.calls import measure_calls
from bench.client import measure_client
from bench.consumers import measure_consumers
from bench.coordination import measure_coordination
from bench.directory import measure_directory
from bench.discovery import measure_discovery
from bench.eventsourcing import measure_eventsourcing
from bench.eventstore import measure_eventstore
from bench.figures import FULL, QUICK, Figure, Scale
from bench.filters import measure_filters
from bench.groups import measure_groups
from bench.loads.measure import measure_compressed, measure_steady
from bench.loads.transactions import measure_transactions
from bench.metrics import measure_metrics
from bench.objects import measure_objects
from bench.partitions import measure_partitions
from bench.peers import measure_peers
from bench.permissions import measure_permissions
from bench.quotas import measure_quotas
from bench.reading.comparison import measure_reading
from bench.reading.readers import measure_readers
from bench.replay import measure_replay
from bench.replicated import measure_replicated
from bench.report import Report, publish, render
from bench.soak import measure_soak
from bench.storage import measure_storage
from bench.subscriptions import measure_subscriptions
from bench.tenants import measure_tenants
from bench.tls import measure_tls
from bench.workers import measure_workers

DIRECTORY: Final = Path(".run/bench")


def _table_of(
    *measures: Callable[[Path, Scale], list[Figure]],
    published: tuple[str, ...] = ("",),
) -> Callable[[Path, Scale], Report]:
    """Only the rows whose titles begin with one of ``published`` are for the page."""

    def report(directory: Path, scale: Scale) -> Report:
        rows = [
            row if row.what.startswith(published) else replace(row, is_published=False)
            for measure in measures
            for row in measure(directory, scale)
        ]
        return render(rows, scale)

    return report


PARTS: Final[dict[str, Callable[[Path, Scale], Report]]] = {
    "steady": measure_steady,
    "calls": measure_calls,
    "compressed": measure_compressed,
    "transactions": measure_transactions,
    "soak": measure_soak,
    "reading": measure_reading,
    "readers": measure_readers,
    "storage": _table_of(
        measure_storage, published=("Append against", "Replay against", "Disk used")
    ),
    "eventstore": _table_of(measure_eventstore),
    "aggregates": _table_of(measure_aggregates),
    "directory": _table_of(
        measure_directory,
        measure_tenants,
        published=("`execute`", "Load a stream", "A script", "Memory for each"),
    ),
    "replay": _table_of(measure_replay),
    "objects": _table_of(measure_objects),
    "subscriptions": _table_of(measure_subscriptions),
    "eventsourcing": _table_of(measure_eventsourcing),
    "replicated": _table_of(measure_replicated),
    "client": _table_of(measure_client),
    "tls": measure_tls,
    "permissions": _table_of(measure_permissions),
    "quotas": _table_of(measure_quotas),
    "coordination": _table_of(measure_coordination),
    "groups": _table_of(measure_groups),
    "partitions": _table_of(measure_partitions),
    "workers": _table_of(measure_workers),
    "consumers": _table_of(measure_consumers),
    "filters": _table_of(measure_filters),
    "discovery": _table_of(measure_discovery),
    "metrics": _table_of(measure_metrics),
    "peers": measure_peers,
}
_USUAL_PARTS: Final = [part for part in PARTS if part != "soak"]
PUBLISHED_PARTS: Final = {
    *("peers", "steady", "compressed", "transactions", "reading", "objects", "eventstore"),
    *("eventsourcing", "directory", "storage", "coordination", "workers", "tls", "partitions"),
    "calls",
}
"""These help a user to choose or size a system. The others are printed for developers."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument(
        "parts", nargs="*", metavar="part", help=f"{', '.join(PARTS)}; all but soak if none"
    )
    parser.add_argument(
        "--quick", action="store_true", help="a tenth of the work, once; publishes nothing"
    )
    parser.add_argument(
        "--share", type=float, help="do this share of the work, such as 0.3; publishes nothing"
    )
    parser.add_argument(
        "--rounds", type=int, help=f"repeat this often instead of {FULL.repeats} times"
    )
    parser.add_argument("--no-publish", action="store_true", help="leave docs/benchmarks.md alone")
    options = parser.parse_args()
    unknown = set(options.parts) - set(PARTS)
    if unknown:
        parser.error(f"there is no part {sorted(unknown)[0]!r}: the parts are {', '.join(PARTS)}")
    scale = QUICK if options.quick else FULL
    if options.share is not None:
        if not options.share > 0:
            parser.error(f"--share must be greater than 0, not {options.share}")
        scale = replace(scale, factor=options.share)
    if options.rounds is not None:
        if options.rounds < 1:
            parser.error(f"--rounds must be at least 1, not {options.rounds}")
        scale = replace(scale, repeats=options.rounds)
    for part in options.parts or _USUAL_PARTS:
        shutil.rmtree(DIRECTORY, ignore_errors=True)
        DIRECTORY.mkdir(parents=True)
        try:
            report = PARTS[part](DIRECTORY, scale)
        except KeyboardInterrupt:
            print("bench: interrupted; no node is left running", file=sys.stderr)
            return 130
        finally:
            shutil.rmtree(DIRECTORY, ignore_errors=True)
        print(report.text, report.details, report.goals, sep="\n", flush=True)
        if part in PUBLISHED_PARTS and not (options.quick or options.share or options.no_publish):
            publish(part, report)
    return 0


if __name__ == "__main__":
    sys.exit(main())
