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
from year.accidents.scenario import Accident, AccidentScenario
from year.scenario import Scenario, Script
from year.simulated import SimulatedWorld
from year.world import World

Echo = Callable[[str], None] | None
AnyScenario = Scenario | AccidentScenario


@dataclass(frozen=True, slots=True)
class Result:
    """``digest`` is a hash of all messages of a simulation and their times. ``possible`` has the
    accidents that could have happened in the place of an accident."""

    counts: Counter[str]
    days: float
    digest: str = ""
    possible: tuple[Accident, ...] = ()


def simulate(script: Script | Accident, echo: Echo = None, log: Echo = None) -> Result:
    """``echo`` gets each step, and ``log`` what the nodes log. Raises SeedFailed."""
    with tempfile.TemporaryDirectory(prefix="year-") as directory, garbage_collector_disabled():
        may_fail = isinstance(script, Accident)
        world = SimulatedWorld(script.seed, Path(directory).resolve(), log, nodes_may_fail=may_fail)
        scenario = _scenario_of(world, script, echo)
        with _explained(scenario, "simulated", script):
            world.run_to_end(scenario.run())
    return _result_of(scenario, world.loop.time() / world.day_s, world.trace.digest)


def run_with_processes(script: Script | Accident, directory: Path, echo: Echo = None) -> Result:
    """The logs of the nodes stay in ``directory``. Raises SeedFailed."""
    # Here, because the simulation needs neither obstore nor librdkafka.
    from year.processes import running_world

    with running_world(directory) as world:
        scenario, began_ms = _scenario_of(world, script, echo), world.now_ms()
        with _explained(scenario, "processes", script):
            asyncio.run(scenario.run())
    return _result_of(scenario, (world.now_ms() - began_ms) / 1000 / world.day_s)


def _scenario_of(world: World, script: Script | Accident, echo: Echo) -> AnyScenario:
    if isinstance(script, Accident):
        return AccidentScenario(world, script, echo)
    return Scenario(world, script, echo)


def _result_of(scenario: AnyScenario, days: float, digest: str = "") -> Result:
    possible = scenario.possible if isinstance(scenario, AccidentScenario) else ()
    return Result(scenario.counts, days, digest, tuple(possible))


@contextmanager
def _explained(scenario: AnyScenario, world: str, script: Script | Accident) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        cause: BaseException = error
        while isinstance(cause, BaseExceptionGroup):
            cause = cause.exceptions[0]
        repeat = f"make year WORLD={world} {script}"
        if isinstance(script, Accident):
            repeat = f"make accidents WORLD={world} START={script.seed} ONLY={script}"
        raise SeedFailed(
            f"{type(cause).__name__} at {scenario.step}: {cause}\nRepeat it: {repeat}"
        ) from error
