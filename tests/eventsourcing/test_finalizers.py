"""The library's ``__del__`` methods, when the garbage collector runs them under a lock."""

import gc
import subprocess
import sys
from threading import Thread
from uuid import UUID

import pytest
from eventsourcing.application import Application
from eventsourcing.projection import ApplicationSubscription

import quorumlog
from quorumlog.eventsourcing.open_logs import OPEN_LOGS
from support.waiting import wait_for


@pytest.fixture(autouse=True)
def no_other_collections():
    gc.disable()
    yield
    gc.enable()


def can_open(directory):
    try:
        quorumlog.open(directory).close()
    except quorumlog.LogLocked:
        return False
    return True


def test_an_application_is_collected_while_another_one_opens_its_log(on_disk, tmp_path):
    application = Application[UUID]()
    application.itself = application
    del application

    def create():
        gc.collect()
        return quorumlog.open(None)

    OPEN_LOGS.released.append(OPEN_LOGS.open("another", create))
    wait_for("the log is closed", lambda: can_open(tmp_path / "application_events"))


def test_the_log_is_closed_when_its_application_is_deleted(on_disk, tmp_path):
    application = Application[UUID]()
    del application
    gc.collect()
    wait_for("the log is closed", lambda: can_open(tmp_path / "application_events"))


def test_close_raises_the_error_of_the_cleaner_thread(monkeypatch):
    application = Application[UUID]()
    kind = type(application.recorder._log)
    close = kind.close

    def fail(log):
        close(log)
        raise LookupError

    monkeypatch.setattr(kind, "close", fail)
    with pytest.raises(LookupError):
        application.close()


def test_a_subscription_is_collected_during_an_append():
    with Application[UUID]() as application:
        subscription = ApplicationSubscription(application)
        subscription.itself = subscription
        waiting = Thread(target=list, args=[subscription.subscription])
        waiting.start()
        del subscription
        with application.recorder._log._commits.mutex:
            gc.collect()
        waiting.join()


@pytest.mark.long
def test_a_program_ends_although_a_stopped_thread_has_a_lock_of_its_log(on_disk):
    program = """
from eventsourcing.application import Application
from eventsourcing.domain import Aggregate
application = Application()
application.save(Aggregate())
application.recorder._log._commits.mutex.acquire()
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=60)
    assert (ended.returncode, ended.stderr) == (0, b"")
    with Application[UUID]() as application:
        assert application.recorder.max_notification_id() == 1
