"""Two processes copy a topic on three nodes, and are stopped, fail or are killed at random moments.

``PIPELINE_ROUNDS`` is the number of signals in each test, and ``PIPELINE_SEED`` chooses them, with
their times and the variants of the program. ``make chaos`` sends 100.
"""

import itertools
import os
import random
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from signal import SIGHUP, SIGINT, SIGKILL, SIGTERM, SIGUSR1, SIGUSR2, Signals
from typing import TypeVar

import pytest

from examples.local_cluster import LocalCluster
from quorumlog import Client
from support.waiting import wait_for

T = TypeVar("T")

ROUNDS = int(os.environ.get("PIPELINE_ROUNDS", "6"))
SEED = int(os.environ.get("PIPELINE_SEED", "0"))
PROGRAM = Path(__file__).parents[1] / "support" / "faults" / "pipeline_program.py"
VARIANTS = list(
    itertools.product(("synchronous", "asyncio"), ("consumer", "producer"), ("submit", "produce"))
)
KEYS = 32
MAX_LAG = 3000
"""Above this, the input pauses. Otherwise a slow machine could not catch up at the end."""
LAST_LINES = {
    SIGINT: {"KeyboardInterrupt"},
    SIGHUP: {"planned exit"},
    SIGUSR1: {"RuntimeError: planned failure"},
    SIGUSR2: {"RuntimeError: planned failure", "asyncio.exceptions.CancelledError"},
}
"""What Python prints for the exception that a signal causes in the program."""


class Member:
    def __init__(self, arguments: Sequence[str], log: Path, cleanup: ExitStack) -> None:
        self._log = log
        with log.open("w") as output:
            command = [sys.executable, "-P", str(PROGRAM), *arguments]
            self._process = subprocess.Popen(command, stdout=output, stderr=output)
        cleanup.enter_context(self._process)
        cleanup.callback(self._process.kill)

    def __str__(self) -> str:
        return f"{self._process.args} has printed:\n{self._log.read_text()}"

    def is_working(self) -> bool:
        assert self._process.poll() is None, str(self)
        return "working" in self._log.read_text()

    def end(self, signal: Signals) -> None:
        """Check that the program ends, and with its own exception."""
        has_repeated = False

        def has_exited() -> bool:
            nonlocal has_repeated
            # Python itself drops the exception of a signal handler that runs in a finalizer.
            if not has_repeated and "Exception ignored" in self._log.read_text():
                has_repeated = True
                self._process.send_signal(signal)
            return self._process.poll() is not None

        self._process.send_signal(signal)
        wait_for(f"the exit of {self._process.args} at {signal.name}, see {self._log}", has_exited)
        lines = self._log.read_text().splitlines()
        if signal == SIGTERM:
            assert self._process.returncode == 0, str(self)
        elif signal != SIGKILL:
            assert self._process.returncode != 0, str(self)
            assert LAST_LINES[signal].intersection(lines), str(self)


def shuffled_for_ever(items: Sequence[T], rng: random.Random) -> Iterator[T]:
    while True:
        yield from rng.sample(items, len(items))


def feed(client: Client, name: str, stop: threading.Event) -> int:
    """Append ascending numbers in bursts until ``stop`` is set, and return their count."""
    count = 0
    with client.producer(f"{name}-in") as producer:
        while not stop.wait(0.1):
            for number in range(count, count + 2 * KEYS):
                producer.produce(b"%d" % number, key=b"%d" % key_of(number))
            count += 2 * KEYS
            if count % (20 * KEYS) == 0 and name in client.list_groups():
                while client.group(name).describe().lag > MAX_LAG and not stop.is_set():
                    stop.wait(0.5)
    return count


def run_pipeline(
    cluster: LocalCluster,
    directory: Path,
    name: str,
    form: str,
    signals: Sequence[Signals],
    ttl_s: float,
) -> tuple[list[int], list[int]]:
    """Return the inputs and the outputs, by key and then in the order of their topic."""
    name = f"{name}-{form}"
    rng = random.Random(SEED)
    variants = shuffled_for_ever(VARIANTS, rng)
    logs = (directory / f"{number}.log" for number in itertools.count())
    arguments = "quorumlog://" + ",".join(cluster.servers), name, str(ttl_s), form
    stop_feeding = threading.Event()

    def start() -> Member:
        return Member([*arguments, *next(variants)], next(logs), cleanup)

    with Client(*cluster.servers) as client, ThreadPoolExecutor() as pool, ExitStack() as cleanup:
        for topic in (f"{name}-in", f"{name}-out"):
            client.create_topic(topic, partitions=4)
        cleanup.callback(stop_feeding.set)
        feeding = pool.submit(feed, client, name, stop_feeding)
        members = [start(), start()]
        for signal in itertools.islice(shuffled_for_ever(signals, rng), ROUNDS):
            # The other member may be starting, so some signals arrive during a rebalance.
            member = members.pop(rng.randrange(2))
            wait_for("a record in the member", member.is_working, 60)
            time.sleep(rng.uniform(0, 0.6))
            member.end(signal)
            members.append(start())
        wait_for("records in both members", lambda: all(map(Member.is_working, members)), 60)
        stop_feeding.set()
        inputs = range(feeding.result())
        wait_for("the last commit", lambda: client.group(name).describe().lag == 0, 100)
        for member in members:
            member.end(SIGTERM)
        with client.consumer(f"{name}-out", follow=False) as consumer:
            outputs = [int(record.value) for record in consumer]
    print(f"{name}: {ROUNDS} signals, {len(inputs)} inputs, {len(outputs)} outputs")
    return sorted(inputs, key=key_of), sorted(outputs, key=key_of)


def key_of(number: int) -> int:
    return number % KEYS


@pytest.mark.slow
@pytest.mark.parametrize("form", ["loop", "work"])
def test_a_pipeline_that_is_stopped_loses_and_repeats_no_record(cluster, tmp_path, form):
    # With this time to live, a member that does not leave its group stalls the pipeline.
    inputs, outputs = run_pipeline(cluster, tmp_path, "stopped", form, [SIGTERM], ttl_s=600)
    assert outputs == inputs


@pytest.mark.slow
@pytest.mark.parametrize("form", ["loop", "work"])
def test_a_pipeline_that_fails_or_is_killed_loses_no_record(cluster, tmp_path, form):
    signals = [*LAST_LINES, SIGKILL, SIGKILL]
    inputs, outputs = run_pipeline(cluster, tmp_path, "failing", form, signals, ttl_s=2)
    assert list(dict.fromkeys(outputs)) == inputs
