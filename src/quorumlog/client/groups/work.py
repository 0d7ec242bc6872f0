"""A member of a consumer group as the source of ``work`` (``handlers/source.py``)."""

from collections.abc import Collection
from functools import partial
from typing import Any, Final

from quorumlog.client.consuming.work import TopicSource
from quorumlog.client.groups.joining import can_join_again
from quorumlog.client.groups.member import Callbacks, Member, Rebalance
from quorumlog.errors import AssignmentLost, QuorumlogError, WrongContext
from quorumlog.handlers.runner import READ_RECORDS
from quorumlog.handlers.source import ALREADY_WORKING, CallBack, Runner

_LOST_GRACE_S: Final = 1.0
"""Handlers of lost partitions can finish nothing. But one whose transaction has caused the loss
needs a moment to raise its error."""


class GroupSource(TopicSource):
    """The records of a member. It carries out the rebalances while the runner waits for them."""

    def __init__(
        self,
        member: Member[Any],
        callbacks: Callbacks,
        dead_letter_topic: str | None,
        grace_s: float,
    ) -> None:
        super().__init__(member.cursor, member._services.readers, dead_letter_topic)
        self.group = member.group
        self.now_s = member.now_s
        self.commit_interval_s = member.options.auto_commit_s or self.commit_interval_s
        self._member = member
        self._callbacks = callbacks
        self._grace_s = grace_s

    @property
    def is_lost(self) -> bool:
        return self._member.is_lost

    def attach(self, runner: Runner, call_back: CallBack) -> None:
        if self._member.work is not None:
            raise WrongContext(ALREADY_WORKING)
        super().attach(runner, call_back)
        self._member.work = self

    def _reads(self, topic: str) -> bool:
        return self._member.reads(topic)

    async def wait(self) -> bool:
        member = self._member
        while isinstance(ready := await member.step(None, READ_RECORDS), Rebalance):
            if ready.kind == "revoked":
                await self.runner.release(ready.partitions, self._grace_s)
            elif ready.kind == "lost":
                await self.runner.release(ready.partitions, min(self._grace_s, _LOST_GRACE_S))
            if ready.kind == "revoked" and self.is_lost:
                continue
            if getattr(self._callbacks, ready.kind) is not None:
                await self._call_back(partial(self._callbacks.call, ready))
            if ready.kind == "revoked" and not member.commits_automatically:
                await self.commit(is_last=False)
            await member.finish(ready)
        return bool(ready)

    async def commit(self, *, is_last: bool) -> None:
        try:
            if not self.is_lost:
                await self._member.commit()
        except AssignmentLost:
            pass  # the next owner repeats the records
        except QuorumlogError as error:
            if is_last or not can_join_again(error):
                raise

    def rewind(self, partitions: Collection[Any]) -> None:
        for place in partitions:
            self._member.return_to_unfinished(place)
            self.window.forget(place)

    def close(self) -> None:
        super().close()
        self._member.end_work()
