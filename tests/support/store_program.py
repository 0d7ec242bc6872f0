"""The other processes of ``store_lives.py``. They also run with releases 0.6 to 0.8.

store_program.py serve COMMAND...    runs the command of a node with small runs and pages
store_program.py work JSON           calls ``work`` with these arguments
"""

import itertools
import json
import os
import runpy
import signal
import sys
from pathlib import Path
from random import Random

import quorumlog


def use_small_runs(assign=setattr):
    """Few events then give many runs, merges, and steps of a build."""
    from quorumlog.log.key_index import index
    from quorumlog.log.key_index.runs import layers

    assign(layers, "FLUSH_BYTES", 8192)
    assign(layers, "SMALL_RUN_BYTES", 2048)
    assign(index, "_STEP_BYTES", 8192)


def use_small_pages(assign=setattr):
    """A read of a stream then takes a page for about twenty events."""
    from quorumlog.log.key_index import reading

    assign(reading, "PAGE_BYTES", 4096)


def kill_at(step):
    """Kill this process before its ``step``-th opening, renaming or removal of a derived file."""
    steps = itertools.count(1)

    def hook(event, arguments):
        if event in ("open", "os.rename", "os.remove"):
            is_derived = any(
                part in str(arguments[0]) for part in (".run", ".positions", ".sqlite")
            )
            if is_derived and next(steps) == step:
                os.kill(os.getpid(), signal.SIGKILL)

    sys.addaudithook(hook)


def work(address, settings, journal, seed, scavenges, last_step):
    from support import scanned_stores
    from support.scanned_stores import ScannedStore, opened

    if not scanned_stores.HAS_QUERIES:
        scanned_stores.store_tags_without_knowing_them()
    if last_step:
        kill_at(last_step)
    with opened(address, **settings) as (store, owner):
        scanned = ScannedStore(store, owner, Path(journal), Random(seed))
        scanned.append(150)
        scanned.write()
        if scavenges:
            scanned.scavenge()
        scanned.check()
        scanned.write()
        if last_step:
            os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).parents[1])
    if not quorumlog.__version__.startswith("0.6."):
        use_small_runs()
    if not quorumlog.__version__.startswith(("0.6.", "0.7.")):
        use_small_pages()
    if sys.argv[1] == "work":
        work(**json.loads(sys.argv[2]))
    else:
        del sys.argv[: sys.argv.index("quorumlog")]
        runpy.run_module("quorumlog", run_name="__main__")
