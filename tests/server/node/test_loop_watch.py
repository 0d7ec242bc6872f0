import asyncio
import queue
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from quorumlog.server.node import loop_watch
from support.virtual_time import simulated


@simulated
async def test_the_delay_is_the_time_by_which_a_timer_is_late():
    with closing(loop_watch.LoopWatch()) as watch:
        await asyncio.sleep(1.05)
        asyncio.get_running_loop().jump(0.35)
        await asyncio.sleep(0.05)
    assert watch.delays.sum_s == pytest.approx(0.3)
    assert sum(watch.delays.counts) == 11


async def test_a_step_is_named_while_it_blocks_the_loop(monkeypatch):
    lines = queue.SimpleQueue()
    log = SimpleNamespace(warning=lambda event, **values: lines.put((event, values)))
    monkeypatch.setattr(loop_watch, "_log", log)

    def endless_step(watch):
        watch.log_blocking_steps()
        return lines.get()

    with closing(loop_watch.LoopWatch()) as watch:
        event, values = endless_step(watch)
    assert event == "loop_blocked"
    assert "endless_step" in values["step"]
    assert values["late_s"] >= 0.1


_NAMES_STEPS_WHILE_THREADS_START = """
import gc, threading, time
from quorumlog.server.node.loop_watch import _step_of

def start_threads():
    while True:
        thread = threading.Thread()
        thread.start()
        thread.join()

threading.Thread(target=start_threads, daemon=True).start()
# As in a node, a collection runs Python code, during which other threads can take the GIL.
gc.callbacks.append(lambda *_: time.sleep(0.0001))
gc.freeze()
gc.set_threshold(1)
for _ in range(300):
    assert _step_of(threading.get_ident())
assert gc.isenabled()
"""


def test_naming_a_step_does_not_deadlock_with_the_garbage_collector():
    subprocess.run([sys.executable, "-c", _NAMES_STEPS_WHILE_THREADS_START], check=True, timeout=60)
