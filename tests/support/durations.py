"""``--durations=N`` also lists the N slowest files, because many short tests add up."""

from collections import defaultdict

import pytest


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    count = config.getoption("durations")
    if not count:
        return
    seconds: defaultdict[str, float] = defaultdict(float)
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.fspath] += report.duration
    terminalreporter.write_sep("=", f"slowest {count} files, of {sum(seconds.values()):.0f}s")
    for path in sorted(seconds, key=seconds.__getitem__, reverse=True)[:count]:
        terminalreporter.write_line(f"{seconds[path]:.1f}s {path}")
