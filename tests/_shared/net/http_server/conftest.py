from support.both_loops import pytest_asyncio_loop_factories  # noqa: F401
