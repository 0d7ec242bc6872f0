"""The figures of each system under each load, and the file that keeps them."""

import datetime
import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from bench.loads.steady import SteadyFigures, SteadyLoad
from bench.loads.tools import ToolFigures, ToolLoad
from bench.report import machine, replace_text

Load = SteadyLoad | ToolLoad


def _now() -> str:
    return datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%d %H:%M")


@dataclass(frozen=True)
class Result:
    """One system under one load. It has figures or a problem.

    Each result can be measured again by itself, so it has its own time, versions and machine.
    """

    system: str
    load: str
    version: str = ""
    client: str = ""
    steady: SteadyFigures | None = None
    tools: ToolFigures | None = None
    problem: str = ""
    runs: int = 1
    """Of a steady load: the figures are their medians."""
    ended: str = field(default_factory=_now)
    """In UTC."""
    machine: str = field(default_factory=machine)


class Results:
    """The newest result of each system and load."""

    def __init__(self, path: Path) -> None:
        """Read the file ``path``, if it exists."""
        self._path = path
        self._results: dict[tuple[str, str], Result] = {}
        saved = json.loads(path.read_text(encoding="utf-8")) if path.exists() else []
        for fields in saved:
            for name, kind in (("steady", SteadyFigures), ("tools", ToolFigures)):
                if fields[name] is not None:
                    fields[name] = kind(**fields[name])
            self._results[fields["system"], fields["load"]] = Result(**fields)

    def get(self, system: str, load: str) -> Result | None:
        return self._results.get((system, load))

    def add(self, result: Result) -> None:
        """Replace the earlier result of its system and load, and save all."""
        self._results[result.system, result.load] = result
        saved = [asdict(each) for each in self._results.values()]
        replace_text(self._path, json.dumps(saved, indent=1))
