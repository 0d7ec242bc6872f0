"""The process and the event loop that an object belongs to."""

import asyncio

import pytest

from quorumlog._base.runtime import affinity
from quorumlog._base.runtime.affinity import Affinity
from quorumlog.errors import WrongContext


def test_only_unused_clients_work_after_a_fork(monkeypatch: pytest.MonkeyPatch) -> None:
    used, unused = Affinity("this log"), Affinity("this log")
    used.check_process()
    monkeypatch.setattr(affinity, "_forks", 1)
    with pytest.raises(WrongContext, match="this log was in use in process"):
        used.check_process()
    assert used.is_unusable
    unused.check_process()
    assert not unused.is_unusable


def test_an_object_belongs_to_the_event_loop_of_its_first_use() -> None:
    async def use() -> None:
        log.check_loop(asyncio.get_running_loop())

    log = Affinity("this log")
    asyncio.run(use())
    assert log.is_unusable
    with pytest.raises(WrongContext, match="this log belongs to another event loop"):
        asyncio.run(use())
