from collections.abc import AsyncIterator

import pytest

from quorumlog._shared.net.tcp_streams.listener import StreamListener
from support.both_loops import pytest_asyncio_loop_factories  # noqa: F401


@pytest.fixture
async def listener() -> AsyncIterator[StreamListener]:
    """A stream port on loopback, with room for two clients."""
    listener = StreamListener(max_connections=2)
    await listener.start("127.0.0.1:0", "127.0.0.1:7400", None)
    yield listener
    await listener.close()
