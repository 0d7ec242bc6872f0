"""Reads the records of a file or pipe in a thread, slightly ahead of their use.

``quorumlog produce`` checks and sends its input in an event loop, which a read must not block. The
thread reads and parses blocks while that loop works on the earlier ones.
"""

import asyncio
import threading
from collections.abc import Iterator
from typing import Final

from quorumlog.cli.files.rows import Block

READ_AHEAD: Final = 4
"""Maximum number of blocks that wait. The thread then stops reading until one is used."""


class ReadAhead:
    """Iterates over ``blocks``.

    The thread is a daemon. So a read that blocks, from a terminal or an idle pipe, does not keep
    the program from ending.
    """

    def __init__(self, blocks: Iterator[Block], is_pipe: bool) -> None:
        self._is_pipe = is_pipe
        self._ready: asyncio.Queue[Block | Exception | None] = asyncio.Queue()
        self._loop = asyncio.get_running_loop()
        self._free_slots = threading.Semaphore(READ_AHEAD)
        self._stopped = False
        self._thread = threading.Thread(target=self._read, args=[blocks], name="read", daemon=True)
        self._thread.start()

    async def next(self) -> Block | None:
        """Return the next block, or None at the end of the input. Raises what the reader raises."""
        block = await self._ready.get()
        self._free_slots.release()
        if isinstance(block, Exception):
            raise block
        return block

    def close(self) -> None:
        """Stop after the present block. A file is then free to be closed, or to be read again."""
        self._stopped = True
        self._free_slots.release()  # the thread may be waiting for a slot
        # The read of a pipe may never return, so only the thread of a file is waited for.
        if not self._is_pipe:
            self._thread.join()

    def _read(self, blocks: Iterator[Block]) -> None:
        try:
            for block in blocks:
                if block.records or block.bad_rows:
                    self._deliver(block)
                if self._stopped:
                    return
            self._deliver(None)
        except Exception as error:
            self._deliver(error)

    def _deliver(self, block: Block | Exception | None) -> None:
        """Wait for a free slot, and pass ``block`` to the event loop. None marks the end."""
        self._free_slots.acquire()
        if not self._stopped and not self._loop.is_closed():
            try:
                self._loop.call_soon_threadsafe(self._ready.put_nowait, block)
            except RuntimeError:
                # The event loop was closed just now.
                self._stopped = True
