"""Log events go to standard ``logging``, have no user data, and never raise errors."""

import io
import json
import logging
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorumlog._base.runtime.logger import get_logger, traceback_text
from quorumlog.errors import InvalidArgument


class Unprintable:
    def __str__(self) -> str:
        raise RuntimeError("no text")

    __repr__ = __str__


class Records(logging.Handler):
    """Collects records, and raises ``error`` for the first ones."""

    def __init__(self, *errors: BaseException) -> None:
        super().__init__()
        self.errors = list(errors)
        self.lines: list[str] = []
        self.records: list[logging.LogRecord] = []

    def emit(self, record: logging.LogRecord) -> None:
        if self.errors:
            raise self.errors.pop(0)
        self.lines.append(self.format(record))
        self.records.append(record)


@pytest.fixture
def records() -> Iterator[Records]:
    yield from handled(Records())


def handled(handler: Records) -> Iterator[Records]:
    logger = logging.getLogger("quorumlog.test")
    logger.setLevel(logging.INFO)
    logger.addHandler(handler)
    try:
        yield handler
    finally:
        logger.removeHandler(handler)


def test_an_event_is_a_record_of_standard_logging(records: Records) -> None:
    log = get_logger("quorumlog.test")
    log.debug("looked")
    log.info("elected", group=7, name="n 1", error="two\nlines", msg="%s", values=3)
    (record,) = records.records
    assert record.getMessage() == (r"elected group=7 name='n 1' error='two\nlines' msg=%s values=3")
    assert (record.name, record.levelname) == ("quorumlog.test", "INFO")
    assert (record.filename, record.funcName) == (
        "test_logger.py",
        "test_an_event_is_a_record_of_standard_logging",
    )
    assert record.__dict__["event"] == "elected"
    assert record.__dict__["values"]["name"] == "n 1"


def test_a_value_that_cannot_be_formatted_does_not_lose_the_line(records: Records) -> None:
    get_logger("quorumlog.test").info("elected", by=Unprintable())
    assert records.lines == ["elected by='<Unprintable without a text>'"]


def test_an_error_of_a_log_handler_is_not_raised() -> None:
    log = get_logger("quorumlog.test")
    for records in handled(Records(OSError(28, "No space left on device"))):
        log.info("elected")
        log.info("deposed")
        assert records.lines == [
            "log_line_lost lost=elected error='[Errno 28] No space left on device'",
            "deposed",
        ]
    for records in handled(Records(OSError(), OSError())):
        log.exception("elected")
        assert not records.errors


def test_an_interrupt_during_logging_is_raised() -> None:
    for _ in handled(Records(KeyboardInterrupt())):
        with pytest.raises(KeyboardInterrupt):
            get_logger("quorumlog.test").info("elected")


def test_a_traceback_has_no_user_data(records: Records) -> None:
    def parse(value: bytes) -> int:
        return int(value)

    value = b"the secret"
    try:
        try:
            parse(value)
        except ValueError as error:
            raise InvalidArgument("a command is wrong") from error
    except InvalidArgument:
        get_logger("quorumlog.test").exception("machine_failed")
    (line,) = records.lines
    assert "the secret" not in line
    assert "in parse" in line
    assert "\nValueError\n" in line
    assert line.endswith("InvalidArgument: a command is wrong")


def test_a_traceback_of_an_exception_group_has_all_errors() -> None:
    group = ExceptionGroup("of a task group", [OSError(5, "Input/output error"), KeyError(b"key")])
    group.__context__ = group
    assert traceback_text(group).splitlines() == [
        "ExceptionGroup",
        "",
        "OSError: [Errno 5] Input/output error",
        "",
        "KeyError",
    ]


_PROGRAM = """
import asyncio, logging, sys
from quorumlog import Node, NodeConfig

async def live(log_level):
    print("level", log_level, file=sys.stderr)
    config = NodeConfig(
        sys.argv[1], listen="127.0.0.1:0", gossip="127.0.0.1:0", log_level=log_level
    )
    node = Node(config)
    await node.start()
    await node.wait_ready()
    await node.close()

asyncio.run(live("debug"))
logging.basicConfig(format="%(levelname)s %(message)s")
logging.getLogger("quorumlog").setLevel(logging.NOTSET)
asyncio.run(live(""))
asyncio.run(live("info"))
"""


@pytest.mark.slow
def test_an_embedded_node_uses_the_logging_of_the_program(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", _PROGRAM, str(tmp_path)], capture_output=True, text=True, check=True
    )
    assert done.stdout == ""
    *silent, lines = done.stderr.split("level ")[1:]
    assert silent == ["debug\n", "\n"]
    assert {line.split()[0] for line in lines.splitlines()[1:]} == {"INFO"}, lines
    assert "node_ready" in lines


def test_a_node_process_prints_one_json_object_per_line(monkeypatch: pytest.MonkeyPatch) -> None:
    from quorumlog.server.node.main import configure_logging

    output = io.StringIO()
    monkeypatch.setattr(sys, "stderr", output)
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    logger = logging.getLogger("quorumlog")
    level = logger.level
    try:
        configure_logging("", "auto")
        log = get_logger("quorumlog.node")
        log.debug("looked")
        log.info("elected", by=Unprintable(), name="n1")
        try:
            raise OSError(5, "Input/output error")
        except OSError:
            log.exception("failed")
        try:
            {}["key of a user"]
        except KeyError:
            logging.getLogger("grpc").exception("unexpected")
        configure_logging("error", "console")
        log.warning("deposed")
        log.error("fenced", group=7, exc_info=KeyError("key"))
    finally:
        logger.setLevel(level)
    elected, failed, foreign, fenced, traceback = output.getvalue().splitlines()
    line = json.loads(elected)
    assert list(line) == ["by", "name", "event", "level", "timestamp"]
    assert (line["name"], line["event"], line["level"]) == ("n1", "elected", "info")
    assert json.loads(failed)["exception"].endswith("OSError: [Errno 5] Input/output error")
    line = json.loads(foreign)
    assert line["event"] == "unexpected"
    assert line["exception"].endswith("\nKeyError")
    assert fenced.split()[1:] == ["[error", "]", "fenced", "group=7"]
    assert traceback == "KeyError"
