"""Known bugs of the pipeline, in which the batches of many Raft groups share frames and flushes."""

from dataclasses import replace
from typing import Any, Final

from quorumlog.log.config import FSYNC_ALWAYS
from quorumlog.log.writing.deferral import Deferral
from quorumlog.log.writing.flusher import Flushed
from quorumlog.replication.core import follower
from quorumlog.replication.core.leadership import Leadership
from quorumlog.replication.journal import journal as journal_module
from quorumlog.replication.journal.config import JournalConfig
from quorumlog.replication.pipeline import Pipeline
from quorumlog.types import Index
from sim.mutant import Edit, Mutant
from sim.swarm import Swarm


def _with_many_writers(drawn: Swarm, **changes: Any) -> Swarm:
    """Several partitions get many small batches, and some that are too large for the journal."""
    return replace(
        drawn,
        fsync=FSYNC_ALWAYS,
        partitions=3,
        segment_bytes=1 << 20,
        records_per_producer=100,
        burst=3,
        journal=JournalConfig(max_append_bytes=600, max_deferred_bytes=8192),
        **changes,
    )


def _with_lost_requests(drawn: Swarm) -> Swarm:
    return _with_many_writers(drawn, coalesce_bytes=0, link=replace(drawn.link, loss=0.1))


def _with_late_frames(drawn: Swarm) -> Swarm:
    link = replace(drawn.link, slow_chance=0.1, slow_s=0.05, duplicate=0.5, reorder=True)
    return _with_many_writers(drawn, link=link)


def _acknowledges_left_out(leave_out: Any) -> Any:
    def mutant(replicas: Any) -> Any:
        for replica in replicas:
            messages, replica.persister.messages = replica.persister.messages, []
            replica.driver.send(messages)
        return leave_out(replicas)

    return mutant


def _confirms_whole_log(confirm: Any) -> Any:
    def mutant(self: Deferral) -> Any:
        self._reach = Flushed(Index(self._layout.next_index - 1), self._layout.last_term)
        return confirm(self)

    return mutant


def _counts_all_that_was_sent(handle_response: Any) -> Any:
    def mutant(self: Leadership, peer: Any, response: Any, now: float) -> None:
        """As if a response meant the newest request, and not the batches that it names."""
        progress = self.peers.get(peer)
        if response.success and progress is not None and not progress.probing:
            response = replace(response, match_index=progress.next_index - 1)
        handle_response(self, peer, response, now)

    return mutant


PIPELINE_MUTANTS: Final = (
    Mutant(
        "a request that does not continue the log is accepted with its frame",
        follower,
        "_has_previous",
        Edit("return False", "return bool(request.batches)"),
        10,
        shape=_with_lost_requests,
    ),
    Mutant(
        "a group that a journal write leaves out is acknowledged with it",
        journal_module,
        "_leave_out",
        _acknowledges_left_out,
        10,
        shape=_with_many_writers,
    ),
    Mutant(
        "a late acknowledgement counts for the newest request",
        Leadership,
        "handle_response",
        _counts_all_that_was_sent,
        10,
        shape=_with_late_frames,
    ),
    Mutant(
        "a group with a slow flush is acknowledged with the fast ones",
        Pipeline,
        "_sync",
        Edit(
            "persister.flush_again()",
            "persister.flush_again(); work.durable.append((replica, None, persister.messages))",
        ),
        10,
        shape=_with_many_writers,
    ),
    Mutant(
        "batches that arrive during a journal write count as durable",
        Deferral,
        "confirm",
        _confirms_whole_log,
        30,
        shape=lambda drawn: _with_many_writers(drawn, faults=("power",), coalesce_bytes=0),
    ),
)
