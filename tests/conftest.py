"""Common settings of all tests.

Hypothesis generates the same examples in every run. ``make explore`` lets it search for new ones.
Tests with the marker ``mutants`` take long, and only run with ``-m mutants``.

A test process ends 30 s after the time limit of its test, and prints the stacks of all threads.
This is needed because an event loop can treat the exception of pytest-timeout like that of a
callback. With several workers, another worker continues with the next test.

Ctrl-C works in the processes that tests start, even if the tests run in the background of a shell.
``capture_logs`` of structlog receives the log entries of quorumlog.
No test and no process of a test sees the developer's contexts of the command line.
Clients of cloud stores have made-up credentials and a loopback endpoint, unless a test sets others.

Tests that start nodes run first. With several workers (``--dist worksteal``), one worker then runs
all of them in sequence. While it waits for nodes, the other workers use the CPU.
"""

import ast
import faulthandler
import gc
import os
import signal
import sys
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest
import structlog
from hypothesis import settings

from quorumlog._base.runtime.logger import PROCESSORS
from support.cloud_environment import confine_cloud_clients

confine_cloud_clients()

settings.register_profile("same", derandomize=True, deadline=None)
settings.register_profile("explore", print_blob=True, deadline=None)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "same"))

collect_ignore = ["browser", "compatibility"]
"""``make console``, which needs Chromium, and ``make compatibility`` name these folders."""

_END_S = 30
"""Time between the time limit of a test and the end of its process."""
_STDERR = pytest.StashKey[int]()


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    for name in ("abandoned_logs", "durations", "risks", "shares", "skips", "eager_tasks"):
        pluginmanager.import_plugin(f"support.{name}")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "mutants: put every known bug back; `make mutants`")
    config.stash[_STDERR] = os.dup(2)  # before it is captured
    structlog.configure(processors=PROCESSORS)
    # A shell lets its background processes ignore SIGINT, and their children inherit that.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # So does nohup with SIGHUP. A handler has the same effect here, and children do not inherit it.
    if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda number, frame: None)
    _hide_contexts(config)
    if sys.version_info < (3, 12):
        ast.parse = _parse_without_collections


def _parse_without_collections(*arguments: Any, _parse: Any = ast.parse, **named: Any) -> Any:
    """Python 3.11 collects garbage in the middle of a parse, and raises SystemError if a finalizer
    or another thread then parses too, as the formatting of a traceback does."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        return _parse(*arguments, **named)
    finally:
        if was_enabled:
            gc.enable()


def _hide_contexts(config: pytest.Config) -> None:
    """The settings of other programs stay visible, because tests run Go and pip."""
    real = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")).absolute()
    directory = tempfile.TemporaryDirectory(prefix="quorumlog-settings-")
    config.add_cleanup(directory.cleanup)
    for entry in real.glob("*"):
        if entry.name != "quorumlog":
            Path(directory.name, entry.name).symlink_to(entry)
    os.environ["XDG_CONFIG_HOME"] = directory.name
    os.environ.pop("QUORUMLOG_CONTEXT", None)


@pytest.fixture(scope="session", autouse=True)
def _own_root_for_inner_runs(tmp_path_factory: pytest.TempPathFactory) -> None:
    """At its end, pytest deletes the files of earlier runs, which can take minutes. A pytest that
    a test starts must not do that."""
    os.environ["PYTEST_DEBUG_TEMPROOT"] = str(tmp_path_factory.getbasetemp())


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> Generator[None, Any, Any]:
    faulthandler.dump_traceback_later(
        settings.timeout + _END_S, exit=True, file=item.config.stash[_STDERR]
    )
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_timeout_cancel_timer(item: pytest.Item) -> Generator[None, Any, Any]:
    faulthandler.cancel_dump_traceback_later()
    return (yield)


def pytest_runtest_logfinish() -> None:
    # Not imported here, because it loads a whole node.
    if hooked_cluster := sys.modules.get("support.hooked_cluster"):
        hooked_cluster.close_clusters()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: item.get_closest_marker("cluster") is None)
    if "mutants" in str(config.getoption("markexpr")):
        return
    hunts = [item for item in items if item.get_closest_marker("mutants") is not None]
    config.hook.pytest_deselected(items=hunts)
    items[:] = [item for item in items if item.get_closest_marker("mutants") is None]


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, Any, Any]:
    """Modules and test items stay to the end, so the garbage collector need never scan them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_unconfigure() -> None:
    """Tests abandon producers as crashes do, which must not delay the end of this process."""
    if unclosed := sys.modules.get("quorumlog.client.producing.unclosed"):
        unclosed._submitters_of(os.getpid()).clear()
