"""Finds free ports on loopback."""

import atexit
from contextlib import ExitStack

from quorumlog.testing.ports import reserve_port, text_of


def free_address(workers: int = 1) -> str:
    """Return a ``HOST:PORT`` at which no program listens, nor at those of further ``workers``.

    It stays reserved until this process ends. A server on it has to set ``SO_REUSEADDR``.

    Raises:
        OSError: many random ports were all in use.
    """
    while True:
        with ExitStack() as reserved:
            host, port = reserved.enter_context(reserve_port()).getsockname()
            try:
                for number in range(1, workers):
                    reserved.enter_context(reserve_port([port + 2 * number]))
            except OSError:
                continue
            atexit.register(reserved.pop_all().close)
            return text_of((host, port))
