"""Logging handlers neither block nor fail the threads of clients."""

import logging
import threading
from contextlib import closing
from contextvars import ContextVar
from queue import SimpleQueue

import pytest

from quorumlog._base.runtime import log_relay
from quorumlog._base.runtime.logger import get_logger

_log = get_logger("quorumlog.test")
_request = ContextVar("request", default="")


class Gated(logging.Handler):
    def __init__(self):
        super().__init__()
        self.entered, self.gate = threading.Event(), threading.Event()
        self._lines = SimpleQueue()

    def emit(self, record):
        self.entered.set()
        self.gate.wait(30)
        if record.msg == "fatal":
            raise SystemExit
        self._lines.put(record.getMessage() + _request.get())

    def take(self, count):
        self.gate.set()
        return [self._lines.get(timeout=30) for _ in range(count)]


@pytest.fixture
def handler():
    handler = Gated()
    loggers = [
        logging.getLogger(name) for name in ("quorumlog.test", "quorumlog.runtime.log_relay")
    ]
    for logger in loggers:
        logger.addHandler(handler)
    with closing(log_relay.HandlerGuard()):
        yield handler
    for logger in loggers:
        logger.removeHandler(handler)


def test_a_blocked_handler_gets_the_records_in_order_and_the_number_of_dropped_ones(
    handler, monkeypatch
):
    monkeypatch.setattr(log_relay, "MAX_RECORDS", 2)
    with log_relay.relaying():
        for event in "abcde":
            _log.error(event)
            assert handler.entered.wait(30)
    assert handler.take(4) == ["a", "b", "c", "log_lines_dropped lines=2"]


def test_a_handler_that_fails_gets_the_next_record_with_its_context(handler):
    with log_relay.relaying():
        _log.error("fatal")
        token = _request.set(" of request 7")
        _log.error("next")
        _request.reset(token)
    assert handler.take(1) == ["next of request 7"]


def test_handlers_for_files_stay_as_they_are(tmp_path, caplog):
    handlers = logging.StreamHandler(), logging.FileHandler(tmp_path / "log", delay=True)
    with closing(log_relay.HandlerGuard()):
        assert [each.filters for each in (*handlers, caplog.handler)] == [[], [], []]


def test_a_handler_whose_stream_is_not_available_gets_the_filter():
    class PerRequest(logging.Handler):
        @property
        def stream(self):
            raise RuntimeError("outside of a request")

    handler = PerRequest()
    with closing(log_relay.HandlerGuard()):
        assert len(handler.filters) == 1


def test_the_root_logger_is_served_without_the_private_list_of_handlers(monkeypatch):
    handler = Gated()
    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [handler])
        patch.setattr(logging, "_handlerList", None)
        with closing(log_relay.HandlerGuard()):
            assert len(handler.filters) == 1


def test_a_handler_that_outlasts_a_new_configuration_is_served(monkeypatch):
    handler = Gated()
    monkeypatch.setattr(logging.getLogger("quorumlog.test"), "handlers", [handler])
    monkeypatch.setattr(logging, "_handlerList", [])  # as `dictConfig` leaves it
    monkeypatch.setattr(log_relay, "_guards", set())
    with closing(log_relay.HandlerGuard()):
        assert len(handler.filters) == 1
    assert handler.filters == []
