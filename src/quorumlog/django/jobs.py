"""Treats the database connections of a job as Django treats those of a request.

Django closes broken and expired connections before and after each request. A queue consumer has no
requests, so a connection that the server has dropped would fail every later job. This module wraps
the handler of a queue consumer, so that each job gets that care. ``quorumlog work`` does so in a
Django project.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial
from typing import Any

from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django import db

from quorumlog._base.runtime import affinity, callables
from quorumlog._shared.handlers.calls import awaiting


@contextmanager
def as_requests(handler: Callable[[Any], object]) -> Iterator[Callable[[Any], object]]:
    """Yield a handler that calls ``handler``, and also closes connections. It is async if
    ``handler`` is, or if ``handler`` is a decorator around an async function."""
    _close_all()  # imports have opened them in this thread, where no job uses them
    in_thread = partial(_in_thread, handler)
    if not callables.wraps_async(handler):
        yield in_thread
        return
    # A plain decorator may run the queries of its coroutine in its own thread.
    with awaiting(handler if callables.is_async(handler) else in_thread) as handle:
        yield partial(_in_task, handle)


def _in_thread(handler: Callable[[Any], object], job: object) -> object:
    """Run a job of a plain handler, and close this thread's outdated connections around it."""
    forks = affinity.forks()
    db.reset_queries()
    _close_old()
    try:
        return handler(job)
    finally:
        # The number differs in a child that the handler has forked. Closing the connections there
        # would end the sessions of its parent.
        if affinity.forks() == forks:
            _close_old()


async def _in_task(handler: Callable[[Any], Awaitable[object]], job: object) -> object:
    """Run a job of an async handler, and close its connections afterwards.

    As under ASGI, the queries of each job get a thread, and so connections, of their own. Otherwise
    all jobs would wait for one connection, and close it while others use it.
    """
    forks = affinity.forks()
    thread = AsyncExitStack()
    await thread.enter_async_context(ThreadSensitiveContext())
    try:
        return await handler(job)
    finally:
        if affinity.forks() == forks:
            await sync_to_async(_close_all)()
            # Not if that was cancelled: this can block the event loop until a query has ended.
            await thread.aclose()


def _close_old() -> None:
    for connection in db.connections.all(initialized_only=True):
        with suppress(db.Error):  # it must not change the outcome of the job
            connection.close_if_unusable_or_obsolete()


def _close_all() -> None:
    for connection in db.connections.all(initialized_only=True):
        with suppress(db.Error):
            connection.close()
