"""Runs the scenario in either world, and says how to repeat a failure."""

import asyncio
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from sim.campaign import SeedFailed
from sim.isolation import garbage_collector_disabled
from year.scenario import Scenario, Script
from year.simulated import SimulatedWorld

Echo = Callable[[str], None] | None


@dataclass(frozen=True, slots=True)
class Result:
    """``digest`` is a hash of all messages of a simulation and their times."""

    counts: Counter[str]
    days: float
    digest: str = ""


def simulate(script: Script, echo: Echo = None, log: Echo = None) -> Result:
    """``echo`` gets each step, and ``log`` what the nodes log. Raises SeedFailed."""
    with tempfile.TemporaryDirectory(prefix="year-") as directory, garbage_collector_disabled():
        world = SimulatedWorld(script.seed, Path(directory).resolve(), log)
        scenario = Scenario(world, script, echo)
        with _explained(scenario, "simulated", script):
            world.run_to_end(scenario.run())
    return Result(scenario.counts, world.loop.time() / world.day_s, world.trace.digest)


def run_with_processes(script: Script, directory: Path, echo: Echo = None) -> Result:
    """The logs of the nodes stay in ``directory``. Raises SeedFailed."""
    # Here, because the simulation needs neither obstore nor librdkafka.
    from year.processes import running_world

    with running_world(directory) as world:
        scenario, began_ms = Scenario(world, script, echo), world.now_ms()
        with _explained(scenario, "processes", script):
            asyncio.run(scenario.run())
    return Result(scenario.counts, (world.now_ms() - began_ms) / 1000 / world.day_s)


@contextmanager
def _explained(scenario: Scenario, world: str, script: Script) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        cause: BaseException = error
        while isinstance(cause, BaseExceptionGroup):
            cause = cause.exceptions[0]
        raise SeedFailed(
            f"{type(cause).__name__} at {scenario.step}: {cause}\n"
            f"Repeat it: make year WORLD={world} {script}"
        ) from error
