"""The figures of all rounds, and the file that keeps them."""

import datetime
import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final, Self

from bench.peers.steps import COLUMNS, Column
from bench.peers.system import Variant
from bench.report import machine, replace_text

STILL_FASTER: Final = "still getting faster"
"""A problem with these words has cost no figure."""


def _today() -> str:
    return datetime.datetime.now(datetime.UTC).date().isoformat()


@dataclass
class Comparison:
    """What was measured, and what could not be measured."""

    rounds: int
    machine: str = field(default_factory=machine)
    date: str = field(default_factory=_today)
    versions: dict[str, str] = field(default_factory=dict)
    """By the names of the systems that are installed."""
    packages: dict[str, str] = field(default_factory=dict)
    """The versions of the clients in Python."""
    problems: list[str] = field(default_factory=list)
    """Each begins with the name of a system."""
    figures: dict[Variant, dict[Column, list[float]]] = field(default_factory=dict)
    """One for each round."""
    chosen: dict[Variant, dict[Column, str]] = field(default_factory=dict)
    """The fastest way, if it has a name."""

    def add(self, variant: Variant, column: Column, figure: float) -> None:
        self.figures.setdefault(variant, {}).setdefault(column, []).append(figure)

    @property
    def has_failures(self) -> bool:
        return any(STILL_FASTER not in problem for problem in self.problems)

    def save(self, path: Path) -> None:
        content = dict(vars(self))
        for name in ("figures", "chosen"):
            content[name] = [
                [asdict(variant), {column.title: it for column, it in cells.items()}]
                for variant, cells in content[name].items()
            ]
        replace_text(path, json.dumps(content, indent=1))

    @classmethod
    def load(cls, path: Path) -> Self:
        content = json.loads(path.read_text(encoding="utf-8"))
        columns = {column.title: column for column in COLUMNS}
        for name in ("figures", "chosen"):
            content[name] = {
                Variant(**variant): {columns[title]: it for title, it in cells.items()}
                for variant, cells in content[name]
            }
        return cls(**content)
