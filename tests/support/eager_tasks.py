"""With ``--eager-tasks``, every event loop of the test process starts its tasks eagerly.

``.ci/run`` passes this option in its run with a recent Python. Processes that tests start keep
ordinary tasks. A test that installs the factory itself has the marker :data:`needs_eager_tasks`.
"""

import asyncio
from typing import Any, Final

import pytest

from support.skips import not_applicable

_ARE_AVAILABLE: Final = hasattr(asyncio, "eager_task_factory")

needs_eager_tasks: Final = pytest.mark.skipif(
    not _ARE_AVAILABLE, reason=not_applicable("Python 3.11 has no eager tasks")
)


def eager(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> "asyncio.Task[Any]":
    """The eager task factory. uvloop would turn it off by passing ``eager_start=None``."""
    if options.get("eager_start") is None:
        options.pop("eager_start", None)
    return asyncio.eager_task_factory(loop, coroutine, **options)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--eager-tasks", action="store_true", help="Give every event loop the eager task factory."
    )


def pytest_configure(config: pytest.Config) -> None:
    if not config.getoption("eager_tasks"):
        return
    if not _ARE_AVAILABLE:
        raise pytest.UsageError("--eager-tasks needs Python 3.12 or newer")
    import uvloop

    patches = pytest.MonkeyPatch()
    config.add_cleanup(patches.undo)
    # anyio works with eager tasks only if it recognizes asyncio's own factory.
    for kind, factory in (asyncio.BaseEventLoop, asyncio.eager_task_factory), (uvloop.Loop, eager):
        patches.setattr(kind, "__init__", _with_factory(kind.__init__, factory))


def _with_factory(initialize: Any, factory: Any) -> Any:
    def initialize_eager(loop: asyncio.AbstractEventLoop) -> None:
        initialize(loop)
        loop.set_task_factory(factory)

    return initialize_eager
