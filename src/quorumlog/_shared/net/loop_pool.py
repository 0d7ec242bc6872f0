"""Reuses the event loops of closed synchronous clients.

``grpc.aio`` keeps every event loop that has used it, even a closed one, until its last channel in
the process is gone. A loop of uvloop has a buffer of 250 KiB. So while gRPC is in use, a closed
client leaves its loop to the next one. A loop has one client at a time, and no thread while idle.
"""

from asyncio import AbstractEventLoop
from typing import Final

from quorumlog._base.runtime.affinity import at_fork
from quorumlog._base.runtime.program_end import at_program_end, is_program_ending
from quorumlog._shared.net.grpc_use import is_grpc_in_use


class GrpcLoopPool:
    """The idle event loops. It has no lock, which a fork or a signal handler could leave held."""

    def __init__(self) -> None:
        self._idle: list[AbstractEventLoop] = []
        self._inherited: list[AbstractEventLoop] = []

    def take(self) -> AbstractEventLoop | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def put(self, loop: AbstractEventLoop) -> None:
        self._idle.append(loop)
        if is_program_ending() or not is_grpc_in_use():
            self.clear()

    def clear(self) -> None:
        """Close the idle loops."""
        while (loop := self.take()) is not None:
            loop.close()

    def disown(self) -> None:
        """After a fork, neither use nor close the loops: the parent shares their selectors."""
        self._inherited += self._idle
        self._idle.clear()


GRPC_LOOPS: Final = GrpcLoopPool()
# An idle loop may refer to objects of gRPC. Python calls the newest `before` hook first, so they
# are released when `grpc_use.py` looks for them.
at_fork(before=GRPC_LOOPS.clear, after_in_child=GRPC_LOOPS.disown)
at_program_end(GRPC_LOOPS.clear, is_last=True)
