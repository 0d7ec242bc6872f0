"""Measure a node beside some kinds of readers, or with idle members. This publishes nothing."""

import argparse
import asyncio
import tempfile
from pathlib import Path

from bench.memory import measure
from bench.memory.crowd import KINDS


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.memory", description=__doc__)
    parser.add_argument("--kinds", nargs="+", choices=list(KINDS), default=list(KINDS))
    parser.add_argument("--readers", type=int, default=measure.READERS)
    parser.add_argument("--seconds", type=float, default=measure.DURATION_S)
    parser.add_argument("--idle", type=int, metavar="N", help="measure only N idle members")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as path, measure.filled_node(Path(path)) as (node, target):
        if options.idle is not None:
            cores = asyncio.run(measure.idle_cores(node, target, options.idle, options.seconds / 2))
            print(f"{cores:.2f} of a core")
        else:
            outcome = asyncio.run(
                measure.beside_crowd(node, target, options.readers, options.seconds, options.kinds)
            )
            for job, progress in outcome.jobs.items():
                print(f"{job}: {measure.progress_text(progress)}")
        print(f"Peak resident memory: {measure.peak_bytes(node) >> 20} MiB")


if __name__ == "__main__":
    main()
