"""Measure, and write the figures into the README and the manual. Run it in the repository."""

import argparse
import multiprocessing
import sys
import time
from dataclasses import replace

from bench.figures import FULL, QUICK, Scale
from bench.parts import PARTS, PUBLISHED, run_part
from bench.report import say


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench", description=__doc__)
    parser.add_argument(
        "parts",
        nargs="*",
        metavar="part",
        help=f"{', '.join(PARTS)}; all but the last six if none",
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
    parser.add_argument("--no-publish", action="store_true", help="leave the pages alone")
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
    publishes = not (options.quick or options.share or options.no_publish)
    try:
        return run_parts(options.parts or list(PUBLISHED), scale, publishes)
    except KeyboardInterrupt:
        say("interrupted; no node is left running")
        return 130


def run_parts(parts: list[str], scale: Scale, publishes: bool) -> int:
    """Each has a process of its own, so that no failure harms the next. Returns the status."""
    lines, status = [], 0
    for part in parts:
        say(f"beginning {part}")
        began_s = time.monotonic()
        process = multiprocessing.get_context("spawn").Process(
            target=run_part, args=(part, scale, publishes)
        )
        process.start()
        try:
            process.join()
        finally:
            process.join()  # Ctrl-C has reached it too, and it is stopping its nodes
        outcome = "FAILED after" if process.exitcode else "took"
        lines.append(f"{part} {outcome} {time.monotonic() - began_s:.0f} s")
        say(lines[-1])
        status |= bool(process.exitcode)
    if len(lines) > 1:
        say("; ".join(lines))
    return status


if __name__ == "__main__":
    sys.exit(main())
