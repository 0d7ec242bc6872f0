"""Runs a node as a process: event loop, signals, log output and exit code."""

import asyncio
import logging
import os
import signal
import sys
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from typing import Any, Final

import structlog

import quorumlog
from quorumlog._base.quoting import escaped
from quorumlog._base.runtime.collector import tune_garbage_collector
from quorumlog._base.runtime.heap import keep_freed_memory, limit_arenas
from quorumlog._base.runtime.logger import get_logger, set_level, text_of, traceback_text
from quorumlog._base.runtime.system import raise_descriptor_limit, shorten_switch_interval
from quorumlog._base.runtime.tasks import start_task
from quorumlog.errors import ConfigError, NodeRemoved, QuorumlogError, WrongCluster
from quorumlog.log.format import loops
from quorumlog.server.node.config import HTTP_AUTO, NodeConfig, unknown_variables
from quorumlog.server.node.log_output import print_in_background
from quorumlog.server.node.node import Node
from quorumlog.server.node.systemd import SupervisedNode

FAILED: Final = 1
WRONG_CONFIGURATION: Final = 2
NOT_A_MEMBER: Final = 78
"""``EX_CONFIG`` of sysexits.h."""

DEFAULT_LEVEL: Final = "info"

_STDIN: Final = 0

_EVENT_WIDTH: Final = 22
"""Width of the column for events on a terminal."""

_log = get_logger(__name__)


def run(
    config: NodeConfig,
    *,
    stop_at_eof: bool = False,
    on_start: Callable[[Node], None] = lambda node: None,
) -> int:
    """Run a node until SIGTERM or SIGINT, or with ``stop_at_eof`` until the end of stdin.

    ``on_start`` is called in the event loop when the node accepts connections.

    Returns the exit code. If it is not 0, a line on stderr has the reason:

    - 1: the node failed. A restart may help.
    - 2: a setting is invalid.
    - 78: the node was removed from its cluster, or its data directory or its address belongs to
      another cluster.
    """
    prepare_process(config)

    async def serve_node() -> int:
        stop = stop_event(stop_at_eof)
        return await serve(SupervisedNode(with_http(config), os.environ), stop, on_start)

    return run_to_end(serve_node, loop_factory())


def with_http(config: NodeConfig) -> NodeConfig:
    """A node that has its own process has an HTTP port by default."""
    return replace(config, http=config.http or HTTP_AUTO)


def prepare_process(config: NodeConfig) -> None:
    print_in_background()
    # Not a line of their own: a start that is refused prints only its error.
    first: dict[str, object] = {"version": quorumlog.__version__, "loops": loops.in_use()}
    configure_logging(config.log_level, config.log_format, first)
    for variable in unknown_variables(os.environ):
        _log.warning("unknown_variable", variable=variable)
    raise_descriptor_limit()


def run_to_end(
    work: Callable[[], Coroutine[Any, Any, int]],
    loop_factory: "type[asyncio.AbstractEventLoop] | None",
) -> int:
    """Return the exit code of ``work``, or print its error and return the code for that."""
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        try:
            return runner.run(work())
        except QuorumlogError as error:
            print(escaped(f"quorumlog: {error}", keep="\n"), file=sys.stderr)
            return exit_code_of(error)


def exit_code_of(error: QuorumlogError) -> int:
    if isinstance(error, ConfigError) and not error._may_be_temporary:
        return WRONG_CONFIGURATION
    if isinstance(error, NodeRemoved | WrongCluster):
        return NOT_A_MEMBER
    return FAILED


def loop_factory() -> "type[asyncio.AbstractEventLoop] | None":
    """Return the fastest event loop that is installed. None: that of asyncio."""
    try:
        import uvloop
    except ImportError:  # not available for this platform: asyncio's event loop is slower
        return None
    return uvloop.Loop


def stop_event(stop_at_eof: bool = False) -> asyncio.Event:
    """Return an event that SIGTERM and SIGINT set, and with ``stop_at_eof`` the end of stdin."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    loop.add_signal_handler(signal.SIGHUP, _note_hangup)
    if stop_at_eof:
        loop.add_reader(_STDIN, _read_input, loop, stop)
    return stop


async def serve(
    node: Node, stop: asyncio.Event, on_start: Callable[[Node], None] = lambda node: None
) -> int:
    """Run ``node`` until ``stop`` is set. Raises its failure."""
    shorten_switch_interval()
    keep_freed_memory()
    limit_arenas()
    tune_garbage_collector(asyncio.get_running_loop())
    await node.start()
    on_start(node)
    waits = [start_task(stop.wait()), start_task(node.failed.wait())]
    try:
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()
        await node.close()
    if node.failure is not None:
        raise node.failure
    return 0


def _read_input(loop: asyncio.AbstractEventLoop, stop: asyncio.Event) -> None:
    """Drop the input from stdin, and set ``stop`` at its end."""
    try:
        is_open = bool(os.read(_STDIN, 4096))
    except OSError:
        is_open = False
    if not is_open:
        loop.remove_reader(_STDIN)
        stop.set()


def _note_hangup() -> None:
    """Log SIGHUP. The terminal was closed, or an operator expects the node to reload its
    settings."""
    _log.warning("hangup_ignored", hint="SIGTERM stops the node; it reads its settings at start")


def configure_logging(
    level: str, form: str, first: dict[str, object] | None = None, **fields: object
) -> None:
    """Print log events on stderr. The arguments are ``NodeConfig.log_level`` and ``log_format``.

    Warnings and errors of other libraries are printed in the same format. Each line gets
    ``fields``, and the first one also ``first``.
    """
    is_terminal = sys.stderr.isatty()
    renderer: structlog.typing.Processor = structlog.processors.JSONRenderer(default=text_of)
    if form == "console" or (form == "auto" and is_terminal):
        # By position, because the name of the first argument differs between releases of structlog.
        console = structlog.dev.ConsoleRenderer(
            _EVENT_WIDTH, is_terminal, exception_formatter=structlog.dev.plain_traceback
        )
        renderer = partial(_render_escaped, console)
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_LineFormatter(renderer, fields, first or {}))
    logging.basicConfig(handlers=[handler], force=True)
    set_level(level or DEFAULT_LEVEL)


def _render_escaped(
    console: structlog.typing.Processor,
    logger: object,
    level: str,
    line: structlog.typing.EventDict,
) -> str:
    """Render ``line`` with escapes. structlog would print most control characters as they are."""
    for key, value in line.items():
        if isinstance(value, str):
            line[key] = escaped(value, keep="\n" if key == "exception" else "")
    return str(console(logger, level, line))


class _LineFormatter(logging.Formatter):
    """Formats a log record as one line."""

    def __init__(
        self,
        renderer: structlog.typing.Processor,
        fields: dict[str, object],
        first: dict[str, object],
    ) -> None:
        super().__init__()
        self._fields = fields
        self._first = first
        self._renderer = renderer
        self._stamp = structlog.processors.TimeStamper(fmt="iso", utc=True)

    def format(self, record: logging.LogRecord) -> str:
        level = record.levelname.lower()
        event = getattr(record, "event", None) or record.getMessage()
        line = {**self._fields, **getattr(record, "values", {}), "event": event, "level": level}
        line = dict(self._stamp(None, level, line | self._first))
        self._first = {}
        if record.exc_text:
            line["exception"] = record.exc_text
        elif record.exc_info and record.exc_info[1]:
            line["exception"] = traceback_text(record.exc_info[1])
        return str(self._renderer(None, level, line))
