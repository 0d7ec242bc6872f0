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


def exclusions() -> Exclusions:
    entries = _read("excluded.toml")["excluded"]

    def reasons(key: str) -> dict[str, str]:
        return {name: entry["reason"] for entry in entries for name in entry.get(key, ())}

    return Exclusions(reasons("tests"), reasons("helpers"), tuple(reasons("except")))


def expected_failures() -> dict[str, dict[str, str]]:
    return {
        name: {"error": error, "reason": entry["reason"]}
        for entry in _read("expected_failures.toml").get("failure", ())
        for name, error in entry["tests"].items()
    }


def edits() -> dict[str, dict[str, str]]:
    """The replacements for the files whose path begins with each key."""
    return _read("edits.toml")


def _read(name: str) -> dict[str, Any]:
    return tomllib.loads(Path(__file__).with_name(name).read_text("utf-8"))
