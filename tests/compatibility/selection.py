"""Decides which tests of a release run, and removes from its files what can no longer run."""

import re
from collections.abc import Iterator, Sequence
from functools import cache
from typing import Final

from compatibility.definitions import Definition
from compatibility.lists import Exclusions
from compatibility.product import Names
from compatibility.suite import Suite, split_path

RUNS: Final = "run"
SAME: Final = "are the same in"
REMOVED: Final = "reach an internal name that no longer exists"


class Selection:
    """``later`` has the selections of the present tree and of later releases, the newest first."""

    def __init__(
        self,
        title: str,
        suite: Suite,
        names: Names,
        exclusions: Exclusions,
        later: Sequence["Selection"] = (),
    ) -> None:
        self.title, self.suite, self.later = title, suite, later
        self._names, self._exclusions = names, exclusions
        self._locate, self._is_broken = cache(names.locate), cache(names.is_broken)
        self._own_obstacles = cache(lambda used: list(self._examine(used)))

    def verdict(self, test: str) -> str | None:
        """``RUNS``, or the reason why not, with details after a colon. None if it is no test."""
        if reason := self._exclusions.of_test(test):
            return reason
        definition = self.suite.definition(test)
        if definition is None:
            return None
        fingerprint = self.suite.fingerprint(definition)
        # A later test may import the same name from another module, which would hide its loss.
        paths = (each for each in self.suite.reach(definition) if isinstance(each, str))
        for other in () if any(map(self._is_broken, paths)) else self.later:
            if same := other._find(test, definition.code, fingerprint):
                return f"{SAME} {other.title}: {same}"
        return self._obstacle(definition) or RUNS

    def rewrite(self, tests: list[str]) -> None:
        """Make the files importable that these tests need."""
        suite = self.suite
        wanted = {each for test in tests for each in suite.reach(suite.definition(test))}
        done = set(suite.shared)
        # Examining a module parses those that it imports.
        while waiting := sorted(suite.modules.keys() - done):
            done.update(waiting)
            for module in map(suite.module, waiting):
                if module.path.is_relative_to(suite.tree / "tests"):
                    kept = [it for it in module.definitions if it in wanted or not it.is_test]
                    kept = [it for it in kept if not self._obstacle(it)]
                    module.path.write_text(module.rewritten(kept, self._locate), "utf-8")

    def _find(self, test: str, code: str, fingerprint: set[str]) -> str | None:
        """Return a test of this tree that can run, and is the same as one of an earlier tree."""
        for name in self.suite.namesakes(test):
            own = None if self._exclusions.of_test(name) else self.suite.definition(name)
            is_same = own and own.code == code and self.suite.fingerprint(own) == fingerprint
            if is_same and not (self.later and self._obstacle(own)):
                return name
        return None

    def _obstacle(self, definition: Definition) -> str | None:
        reached = self.suite.reach(definition)
        return min((it for each in reached for it in self._own_obstacles(each)), default=None)

    def _examine(self, used: Definition | str) -> Iterator[str]:
        if isinstance(used, Definition):
            # The examples are released programs, so all that they do counts as public.
            if used.module.path.is_relative_to(self.suite.tree / "tests"):
                removed = used.references.attributes & self._names.removed_attributes
                yield from (f"{REMOVED}: {name}" for name in removed)
        elif used.startswith("quorumlog."):
            if self._locate(used) is None:
                yield f"{REMOVED}: {used}"
        elif reason := self._exclusions.of_helper(used):
            yield f"{reason}: {used}"
        else:
            module, name = split_path(used, self.suite.files)
            is_shared = module in self.suite.shared and re.match(r"(?!__)\w", name)
            if is_shared and name not in self.suite.module(module).by_name:
                yield f"{REMOVED}: {module}.{name}"
