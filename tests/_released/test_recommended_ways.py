"""What the manual recommends stays correct if the inspection of a program fails, or is wrong.

These are aggregates with ``version=`` whose decisions leave their inputs unchanged.
``docs/test_example_style.py`` checks that the examples use nothing else.
"""

from dataclasses import dataclass

import pytest

import quorumlog
from quorumlog._base import signal_handlers
from quorumlog._released import function_parts, retry_check
from quorumlog.eventstore import EventStore, NewEvent
from quorumlog.eventstore.aggregates import fingerprint

pytestmark = pytest.mark.filterwarnings("error")


def fail(*arguments, **named):
    raise NotImplementedError("this interpreter does not tell")


def let_it_fail(patch):
    patch.setattr(function_parts, "_names_in", fail)
    patch.setattr(retry_check, "_parts_of", fail)


def let_it_see_nothing(patch):
    patch.setattr(signal_handlers, "_is_handler", lambda *_: False)
    patch.setattr(fingerprint, "function_parts", lambda *_: ())
    patch.setattr(fingerprint, "blind_spots", lambda *_: ())
    patch.setattr(retry_check._Search, "_follow", lambda *_: None)


def sabotage(*ways):
    @pytest.fixture(params=ways, ids=lambda way: way.__name__)
    def fixture(request, monkeypatch):
        request.param(monkeypatch)

    return fixture


no_inspection = sabotage(let_it_fail, let_it_see_nothing)


# Aggregates


@dataclass
class Total:
    amount: int = 0


def total_of(path, factor, version, commands):
    def fold(total, event):
        total.amount += factor * event.data

    with quorumlog.open_event_store(path, fsync="never") as store:
        totals = store.aggregates(Total, fold, version=version, snapshot_every=2)
        for _ in range(commands):
            totals.execute("a", lambda _: NewEvent(1, "added"))
        return totals.load("a").state.amount


def test_a_new_version_of_a_fold_gets_no_old_snapshot(no_inspection, tmp_path):
    assert total_of(tmp_path, factor=1, version=1, commands=4) == 4
    assert total_of(tmp_path, factor=1, version=1, commands=1) == 5
    assert total_of(tmp_path, factor=10, version=2, commands=0) == 50


class OvertakenStore(EventStore):
    """Another writer is faster in the first two attempts."""

    conflicts = 2

    def _append(self, records, expected):
        if self.conflicts:
            self.conflicts -= 1
            EventStore(self._log).append("a", NewEvent(100, "added"))
        return super()._append(records, expected)


@pytest.fixture
def totals():
    with quorumlog.open(None, key_index=True) as log:
        yield OvertakenStore(log).aggregates(int, lambda total, each: total + each.data, version=1)


@pytest.mark.parametrize("make", [list, iter])
def test_a_command_is_retried_with_its_arguments(no_inspection, totals, make):
    def decide(total, amounts):
        return NewEvent(total + sum(amounts), "added")

    assert totals.execute("a", decide, make([1, 2])).state == 200 + 203


def test_a_consumed_input_stores_nothing_if_the_search_for_it_fails(totals, monkeypatch):
    let_it_fail(monkeypatch)
    amounts = iter([1, 2])
    with pytest.raises(quorumlog.WrongExpectedVersion):
        totals.execute("a", lambda _: NewEvent(sum(amounts), "added"))
    assert totals.load("a").state == 100
