"""Reads the TOML files of this folder, whose first lines explain them."""

import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Exclusions:
    """Reasons, by the beginning of a test's id and of a helper's dotted path."""

    tests: dict[str, str] = field(default_factory=dict)
    helpers: dict[str, str] = field(default_factory=dict)
    exceptions: tuple[str, ...] = ()

    def of_test(self, test: str) -> str | None:
        return self._find(self.tests, test)

    def of_helper(self, path: str) -> str | None:
        return self._find(self.helpers, path)

    def _find(self, reasons: dict[str, str], name: str) -> str | None:
        matches = filter(name.startswith, (*reasons, *self.exceptions))
        return reasons.get(max(matches, key=len, default=""))


def exclusions(release: str) -> Exclusions:
    entries = _read("excluded.toml")["excluded"]

    def reasons(key: str) -> dict[str, str]:
        return {
            name: entry["reason"]
            for entry in entries
            for line in entry.get(key, ())
            if (name := _in_release(line, release))
        }

    return Exclusions(reasons("tests"), reasons("helpers"), tuple(reasons("except")))


def expected_failures(release: str) -> dict[str, dict[str, str]]:
    return {
        name: {"error": error, "reason": entry["reason"]}
        for entry in _read("expected_failures.toml")["failure"]
        for line, error in entry["tests"].items()
        if (name := _in_release(line, release))
    }


def edits(release: str) -> list[tuple[str, dict[str, str]]]:
    """The beginning of a path, and the replacements for its files."""
    return [
        (start, replacements)
        for line, replacements in _read("edits.toml").items()
        if (start := _in_release(line, release))
    ]


def _in_release(line: str, release: str) -> str | None:
    """A line such as "0.4,0.5 tests/log/" holds for these releases, and "tests/log/" for all."""
    if not line[0].isdigit():
        return line
    releases, _, name = line.partition(" ")
    return name if release in releases.split(",") else None


def _read(name: str) -> dict[str, Any]:
    return tomllib.loads(Path(__file__).with_name(name).read_text("utf-8"))
