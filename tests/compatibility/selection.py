"""Decides which tests of a release run, and removes from its files what can no longer run."""

import re
from collections.abc import Iterator
from functools import cache
from typing import Final

from compatibility.definitions import Definition
from compatibility.lists import Exclusions
from compatibility.product import Names
from compatibility.suite import Suite, split_path

RUNS: Final = "run"
SAME: Final = "are the same in the present suite"
REMOVED: Final = "reach an internal name that no longer exists"


class Selection:
    """The verdicts on the tests of ``suite``. Those that ``present`` has too run there."""

    def __init__(self, suite: Suite, present: Suite, names: Names, exclusions: Exclusions) -> None:
        self.suite, self.present = suite, present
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
        # The present test may import the same name from another module, which would hide its loss.
        paths = (each for each in self.suite.reach(definition) if isinstance(each, str))
        if not any(map(self._is_broken, paths)) and (same := self._find_copy(test, definition)):
            return f"{SAME}: {same}"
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

    def _find_copy(self, test: str, definition: Definition) -> str | None:
        fingerprint = self.suite.fingerprint(definition)
        for name in self.present.namesakes(test):
            own = self.present.definition(name)
            if own and own.code == definition.code and self.present.fingerprint(own) == fingerprint:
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
