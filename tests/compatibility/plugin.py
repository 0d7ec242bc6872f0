"""The pytest plugin in the tree of a release. It carries out the ``Plan`` that it finds there."""

import json
from collections.abc import Generator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

import pytest

CHECKS: Final = "tests/compatibility/checks.py"
_FILE: Final = "plan.json"
_BY_CASE: Final = "tests/docs/"
"""These files take too long for one share. Others stay whole, so that a share imports few files,
and starts their nodes once."""


@dataclass(frozen=True)
class Plan:
    product: str
    """The directory from which quorumlog must be imported."""
    tests: list[str]
    """The ids of the test functions to run."""
    repeated_pages: list[str]
    """Pages whose examples run in the present suite."""
    expected_failures: dict[str, dict[str, str]]
    """The ``error`` and the ``reason``, by the id of a test function or of one of its cases."""
    share: str

    def needs_file_of(self, test: str) -> bool:
        return test.startswith(_BY_CASE) or self.is_in_share(test)

    def is_in_share(self, test: str) -> bool:
        from support.shares import Share  # conftest.py must be the first to import its plugins

        unit = test if test.startswith(_BY_CASE) else test.partition("::")[0]
        # With the prefix, no test is in every share.
        return Share.parse(self.share).includes(f"released {unit}")

    def write(self, tree: Path) -> None:
        (tree / _FILE).write_text(json.dumps(asdict(self)), "utf-8")


PLAN: Final = pytest.StashKey[Plan]()
COLLECTED: Final = pytest.StashKey[set[str]]()
"""The ids of the planned functions and cases in the files of the share."""
_HAS_FAILED: Final = pytest.StashKey[bool]()
"""The test has failed as expected, so a fixture may find it unfinished."""


def pytest_configure(config: pytest.Config) -> None:
    config.stash[PLAN] = Plan(**json.loads((config.rootpath / _FILE).read_text("utf-8")))
    # An expected failure leaves things open, whose finalizers would fail an arbitrary later test.
    config.addinivalue_line("filterwarnings", "ignore::pytest.PytestUnraisableExceptionWarning")


# First, so that -k and -m do not make tests look as if they did not exist.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    plan = config.stash[PLAN]
    tests = set(plan.tests)
    pages = [config.rootpath / page for page in plan.repeated_pages]
    checks = [item for item in items if item.nodeid.startswith(CHECKS)]
    planned = [it for it in items if _function_of(it) in tests and _page_of(it) not in pages]
    config.stash[COLLECTED] = {name for it in planned for name in (it.nodeid, _function_of(it))}
    items[:] = checks + [item for item in planned if plan.is_in_share(item.nodeid)]


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Unlike the marker ``xfail``, this does not hide a failure with another message."""
    report = yield
    failures = item.config.stash[PLAN].expected_failures
    expected = failures.get(item.nodeid) or failures.get(_function_of(item))
    if expected is None:
        return report
    has_that_error = call.excinfo is not None and expected["error"] in call.excinfo.exconly()
    if call.when == "call" and report.passed:
        report.outcome = "failed"
        report.longrepr = "This test passes: remove it from expected_failures.toml."
    elif report.failed and (has_that_error or _HAS_FAILED in item.stash):
        item.stash[_HAS_FAILED] = True
        report.outcome = "skipped"
        report.wasxfail = expected["reason"]
    return report


def _function_of(item: pytest.Item) -> str:
    return "::".join(item.nodeid.partition("[")[0].split("::")[:2])


def _page_of(item: pytest.Item) -> object:
    return item.callspec.params.get("page") if hasattr(item, "callspec") else None
