"""The same work done by quorumlog, Kafka, NATS JetStream and etcd: ``make bench ONLY=peers``.

``steps`` says what is measured, ``measure`` how, and ``system`` what each system provides for it.
"""

from functools import partial
from pathlib import Path
from typing import Final

from bench.figures import FULL, Scale
from bench.peers import etcd, jetstream, kafka, plot, quorumlog, table
from bench.peers.measure import compare
from bench.peers.results import Comparison
from bench.report import Report

SYSTEMS: Final = (quorumlog.SYSTEM, kafka.SYSTEM, jetstream.SYSTEM, etcd.SYSTEM)
RESULTS: Final = Path(".run/peers.json")


def measure_peers(directory: Path, scale: Scale) -> Report:
    comparison = Comparison(scale.repeats)
    path = RESULTS if scale.factor == FULL.factor else RESULTS.with_stem("peers-quick")
    compare(SYSTEMS, directory, scale, comparison, partial(comparison.save, path))
    return report_of(comparison)


def report_of(comparison: Comparison) -> Report:
    """Raises RuntimeError if there is no figure."""
    if not comparison.figures:
        raise RuntimeError(f"no system could be measured: {'; '.join(comparison.problems)}")
    return Report(
        table.render(comparison, SYSTEMS),
        plot.draw(comparison),
        details=table.details(comparison, SYSTEMS),
        has_failures=comparison.has_failures,
    )
