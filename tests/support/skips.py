"""With ``--no-skips``, a test that would be skipped fails. ``.ci/run`` passes this option.

Most tests are skipped because a program is missing, which must not go unnoticed on a build server.
A skip that no installation prevents says so in its reason, and stays a skip::

    @pytest.mark.skipif(os.geteuid() == 0, reason=not_applicable("root reads everything"))
"""

from collections.abc import Generator
from typing import Final

import pytest

_NOT_APPLICABLE: Final = "not applicable: "


def not_applicable(reason: str) -> str:
    """Return the reason for a skip that ``--no-skips`` allows."""
    return _NOT_APPLICABLE + reason


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--no-skips", action="store_true", help="Fail tests that lack a program or a privilege."
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _fail_if_skipped(report, item.config)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """A whole file is skipped while it is collected, as by ``importorskip``."""
    report = yield
    _fail_if_skipped(report, collector.config)
    return report


def _fail_if_skipped(
    report: pytest.TestReport | pytest.CollectReport, config: pytest.Config
) -> None:
    # An expected failure also counts as skipped, but has no such tuple.
    if not (config.getoption("no_skips") and report.skipped and isinstance(report.longrepr, tuple)):
        return
    path, line, reason = report.longrepr
    if _NOT_APPLICABLE not in reason:
        report.outcome = "failed"
        report.longrepr = (
            f"{path}:{line}: {reason}\n--no-skips forbids this. Install what is missing in "
            ".ci/install, or give the reason with support.skips.not_applicable."
        )
