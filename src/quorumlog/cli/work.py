"""``quorumlog work``: a consumer that calls a function of the user for each record.

The client does the work with the queue. This module imports the function (the handler), and runs
it in tasks if it is ``async def``, and otherwise in threads. The process has to stop even if a
handler hangs:

1. At the first signal, it takes no further jobs, and waits ``--grace`` for the running ones.
2. It gives the unfinished jobs back, and leaves the queue.
3. If that takes more than ``LEAVE_S`` (4 s), or at a second signal, it exits at once.
"""

import asyncio
import io
import logging
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import click
from click.core import ParameterSource

from quorumlog._base.runtime import callables
from quorumlog._shared.handlers.defaults import (
    DEFAULT_BATCH_WAIT_S,
    DEFAULT_GRACE_S,
    DEFAULT_MAX_RETRY_DELAY_S,
    DEFAULT_RETRY_DELAY_S,
)
from quorumlog.cli import handlers
from quorumlog.cli.connect import (
    CliContext,
    Seconds,
    new_client,
    new_sync_client,
    pass_context,
    server_options,
)
from quorumlog.cli.output import print_error
from quorumlog.cli.positions import parse_start
from quorumlog.cli.stopping import LEAVE_S, run_with_handlers, stopped_by_signals
from quorumlog.codec import JSON
from quorumlog.errors import QuorumlogError

if TYPE_CHECKING:
    from quorumlog._shared.handlers.options import WorkOptions
    from quorumlog.client.blocking.client import Client
    from quorumlog.client.client import AsyncClient

_EXIT_S: Final = 2.0
"""After the command, the process waits this long for threads that the user's code has left."""
_SWITCH_S: Final = 0.001
"""Python's interval for switching between threads while the process stops."""
_CLEAN_UP_S: Final = 2.0
"""The part of ``LEAVE_S`` that a cancelled handler gets. Its job is then given back anyway."""
_NOT_FOR_QUEUES: Final = ("batch_size", "batch_wait_s", "dead_letter_topic", "no_follow")
_UNSUITED: Final = {
    "queue": _NOT_FOR_QUEUES,
    "group": _NOT_FOR_QUEUES,
    "consumer_group": (),
    "checkpoint": ("ttl_s", "events"),
}
"""The options that each kind of consumer refuses."""


@click.command()
@click.argument("name", metavar="MODULE:HANDLER")
@click.option("--topic", required=True, metavar="TOPIC", help="Topic to consume.")
@click.option("--queue", metavar="GROUP", help="Take jobs from the queue with this name.")
@click.option("--consumer-group", metavar="GROUP", help="Join this consumer group instead.")
@click.option(
    "--checkpoint", metavar="NAME", help="Read all partitions from this checkpoint instead."
)
@click.option("--group", metavar="GROUP", help="Same as `--queue`. It joins no consumer group.")
@click.option(
    "--batch-size",
    type=click.IntRange(1),
    metavar="N",
    help="Call the handler with lists of up to N records. Not for queues.",
)
@click.option(
    "--batch-wait",
    "batch_wait_s",
    type=Seconds(0),
    default=DEFAULT_BATCH_WAIT_S,
    show_default=True,
    help="Wait this long for a batch to fill.",
)
@click.option(
    "--dead-letter-topic",
    metavar="TOPIC",
    help="Append failed records here, and continue. Not for queues.",
)
@click.option("--no-follow", is_flag=True, help="Exit at the end of the topic. Not for queues.")
@click.option(
    "--concurrency",
    type=click.IntRange(1, 10_000),
    default=1,
    show_default=True,
    metavar="N",
    help="Run N handlers at once.",
)
@click.option(
    "--max-attempts",
    type=click.IntRange(1, 10_000),
    default=5,
    show_default=True,
    metavar="N",
    help="Move a record to the dead-letter queue after N deliveries. Without a queue, the "
    "default is 1.",
)
@click.option("--ordered", is_flag=True, help="Process the records of each key one after another.")
@click.option(
    "--retry-delay",
    "retry_delay_s",
    type=Seconds(0),
    default=DEFAULT_RETRY_DELAY_S,
    show_default=True,
    help="Backoff before the first retry. It doubles with each attempt.",
)
@click.option(
    "--max-retry-delay",
    "max_retry_delay_s",
    type=Seconds(0),
    default=DEFAULT_MAX_RETRY_DELAY_S,
    show_default=True,
    help="Maximum backoff between retries.",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=Seconds(0.001),
    help="Cancel a handler after this time, which is a failed attempt. Only for `async def`.",
)
@click.option(
    "--grace",
    "grace_s",
    type=Seconds(0),
    default=DEFAULT_GRACE_S,
    show_default=True,
    help="Wait this long for the handlers after a signal, and then give their records back.",
)
@click.option(
    "--ttl",
    "ttl_s",
    type=Seconds(0.2),
    default=10.0,
    show_default=True,
    help="Redeliver the jobs this long after this process dies or is disconnected.",
)
@click.option(
    "--log-messages",
    is_flag=True,
    help="Log the messages of all exceptions of the handler, although they may quote records.",
)
@click.option("--json-values", is_flag=True, help="Decode `job.value` as JSON.")
@click.option("--codec", metavar="MODULE:NAME", help="Decode `job.value` with this `Codec`.")
@click.option(
    "--events",
    metavar="MODULE:NAME",
    help="Read the topic as an event store with these `EventTypes`: `job.value` is an `Event`, and "
    "the events of each stream are processed in order.",
)
@click.option(
    "--subject-keys",
    type=click.Path(exists=True, dir_okay=False),
    help="Decrypt events with the keys of subjects in this file.",
)
@click.option(
    "--start",
    callback=parse_start,
    default="earliest",
    show_default=True,
    metavar="earliest|latest|OFFSET|TIME",
    help="Begin here if the group has never read the topic.",
)
@click.option(
    "--django",
    "settings",
    metavar="SETTINGS",
    help="Set Django up with this settings module, and close its old connections around each job.",
)
@server_options
@pass_context
def work(
    context: CliContext,
    /,
    name: str,
    json_values: bool,
    codec: str | None,
    settings: str | None,
    **options: Any,
) -> None:
    """Call a Python function for each job or record.

    MODULE is imported from the current directory or Python's path. An `async def` HANDLER runs in
    the event loop, and a synchronous one in threads.

    With `--queue`, HANDLER gets a job. The job is accepted when the handler returns, and retried
    after an exception or `sys.exit`. `quorumlog.RetryLater` costs no attempt.

    With `--consumer-group` or `--checkpoint`, HANDLER gets a record, and each key keeps its order.
    Without `--dead-letter-topic`, a record that fails its last attempt ends the command with 1.
    `sys.exit` always does.

    On SIGTERM or Ctrl-C, running handlers finish and the command exits with 0. An attempt that is
    cancelled after `--grace` does not count. A second signal exits at once.
    """
    from quorumlog._shared.handlers.options import WorkOptions

    of_records = _record_options(options)
    events = options.pop("events")
    subject_keys = options.pop("subject_keys")
    _check_decoding(json_values, codec, events, subject_keys)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)
    context.creates_directory = True
    context.exit_timeout_s = _EXIT_S
    context.runs_user_code = True
    if settings is not None:
        handlers.set_up_django(settings)
    handler = handlers.import_handler(name)
    is_async = callables.wraps_async(handler)
    if options["timeout_s"] is not None and not is_async:
        raise click.UsageError(
            "--timeout needs an `async def` handler, because a thread cannot be cancelled"
        )
    if codec:
        options["codec"] = handlers.import_codec(codec)
    else:
        options["codec"] = JSON if json_values else None
    names = "concurrency", "retry_delay_s", "max_retry_delay_s", "timeout_s", "grace_s"
    of_work = {option: options.pop(option) for option in (*names, "log_messages")}
    of_store = None
    if events is not None:
        of_store = {"types": handlers.import_event_types(events), "subject_keys": subject_keys}
    # With `survives`, `sys.exit` in a handler does not end the work. Otherwise one record could end
    # all consumers of the queue.
    consumer = _Worker(
        context, WorkOptions(**of_work, survives=True), options, of_store, of_records
    )
    if not logging.getLogger().handlers:  # otherwise the handler's module has set up its own
        from quorumlog.server.node.main import configure_logging

        configure_logging("info", "json" if context.json else "console")
    if settings is not None:
        from quorumlog.django.jobs import as_requests

        handler = click.get_current_context().with_resource(as_requests(handler))
    if is_async:
        consumer.run_tasks(handler)
    else:
        consumer.run_threads(handler)


def _record_options(options: dict[str, Any]) -> dict[str, Any] | None:
    """Remove the options that queues lack from ``options``, and return them. None for a queue."""
    command = click.get_current_context()
    given = {
        each.name: each.opts[0]
        for each in command.command.params
        if each.name and command.get_parameter_source(each.name) is not ParameterSource.DEFAULT
    }
    kinds = [name for name in _UNSUITED if name in given]
    if not kinds:
        raise click.UsageError("pass one of --queue, --consumer-group and --checkpoint")
    kind, *other_kinds = kinds
    for name in (*other_kinds, *_UNSUITED[kind]):
        if name in given:
            raise click.UsageError(f"{given[name]} and {given[kind]} exclude each other")
    of_records = {name: options.pop(name) for name in (*_NOT_FOR_QUEUES, "checkpoint")}
    group_names = {name: options.pop(name) for name in ("queue", "group", "consumer_group")}
    options["group"] = group_names.get(kind)
    if kind in ("queue", "group"):
        return None
    of_records["max_attempts"] = options["max_attempts"] if "max_attempts" in given else 1
    return of_records


def _check_decoding(
    json_values: bool, codec: str | None, events: str | None, subject_keys: str | None
) -> None:
    """Raise UsageError if the options that decode the values contradict each other."""
    if json_values and codec is not None:
        raise click.UsageError("--json-values and --codec exclude each other")
    if events is not None and (json_values or codec is not None):
        raise click.UsageError("--events decodes the values: omit --json-values and --codec")
    if events is None and subject_keys is not None:
        raise click.UsageError("--subject-keys needs --events")


@dataclass(frozen=True, slots=True)
class _Worker:
    """The consumer that the command runs, with its options sorted by the call that takes them.

    Attributes:
        of_work: for ``Queue.work``.
        of_queue: for ``client.queue``.
        of_store: for ``client.event_store``. None without ``--events``.
        of_records: for a consumer group or a checkpoint. None for a queue.
    """

    context: CliContext
    of_work: "WorkOptions"
    of_queue: dict[str, Any]
    of_store: dict[str, Any] | None
    of_records: dict[str, Any] | None

    def run_tasks(self, handler: handlers.Handler) -> None:
        """Run an ``async def`` handler in a new event loop, until a signal stops the work."""
        from quorumlog._base.runtime.logger import get_logger
        from quorumlog.client.groups.queue import work_in_tasks

        is_working = False

        async def work(consumer: Any, stop: asyncio.Event) -> None:
            if self.of_records is None:
                return await work_in_tasks(consumer, handler, self.of_work, stop)
            with self._record_work(self.of_records) as arguments:
                await consumer.work(
                    handler, stop=stop, timeout_s=self.of_work.timeout_s, **arguments
                )

        async def main() -> None:
            nonlocal is_working
            loop = asyncio.get_running_loop()
            stop = asyncio.Event()
            # It has no deadline until the first signal.
            limit = asyncio.timeout(None)

            def begin_to_stop() -> None:
                stop.set()
                if is_working:
                    limit.reschedule(loop.time() + self.of_work.grace_s + _CLEAN_UP_S)

            with self._signals(lambda: loop.call_soon_threadsafe(begin_to_stop)):
                async with (
                    new_client(self.context) as client,
                    self._consumer(client) as consumer,
                ):
                    self._log("worker_started")
                    is_working = True
                    try:
                        async with limit:
                            await work(consumer, stop)
                    except TimeoutError:
                        if not limit.expired():
                            raise
                    finally:
                        is_working = False

        def on_exit(error: BaseException) -> None:
            """Handle SystemExit or KeyboardInterrupt of any task. The loop continues unless this
            raises."""
            if isinstance(error, KeyboardInterrupt) and not is_working:
                raise error
            # A handler that waits for the task gets the error too.
            get_logger(__name__).warning("task_of_handler_exited", error="", exc_info=error)

        run_with_handlers(main(), on_exit)

    def run_threads(self, handler: handlers.Handler) -> None:
        from quorumlog.client.blocking.queue import work_in_threads

        stop = threading.Event()
        with (
            self._signals(stop.set),
            new_sync_client(self.context) as client,
            self._consumer(client) as consumer,
        ):
            self._log("worker_started")
            if self.of_records is None:
                return work_in_threads(consumer, handler, self.of_work, stop)
            with self._record_work(self.of_records) as arguments:
                consumer.work(handler, stop=stop, **arguments)

    @contextmanager
    def _record_work(self, of_records: dict[str, Any]) -> Iterator[dict[str, Any]]:
        """Yield the arguments of a consumer's ``work``, and report the error of its handler."""
        from quorumlog._base.runtime.logger import get_logger
        from quorumlog._shared.handlers.failures import input_of

        shared = "concurrency", "retry_delay_s", "max_retry_delay_s", "grace_s", "log_messages"
        own = "batch_size", "batch_wait_s", "dead_letter_topic", "max_attempts"
        arguments = {name: getattr(self.of_work, name) for name in shared}
        try:
            yield arguments | {name: of_records[name] for name in own}
        except QuorumlogError as error:
            if (where := input_of(error)) is not None:
                get_logger(__name__).error("handler_failed", input=where, error=str(error))
            raise
        except (Exception, SystemExit) as error:
            describe = self.of_work.describe
            get_logger(__name__).error(
                "handler_failed", error="", exc_info=error, describe=describe
            )
            where = input_of(error) or "a record"
            advice = "the next run begins at that record"
            if of_records["batch_size"] is not None:
                advice = "the next run repeats it, and --dead-letter-topic finds the bad record"
            raise click.ClickException(
                f"the handler has failed with {describe(error)} for {where}: {advice}"
            ) from None

    def _consumer(self, client: "Client | AsyncClient") -> Any:
        if self.of_records is None:
            return self._queue(client)
        given = self.of_queue
        topic, group, ttl_s = given["topic"], given["group"], given["ttl_s"]
        reading = {"start": given["start"], "follow": not self.of_records["no_follow"]}
        if self.of_store is not None:
            store = client.event_store(topic, **self.of_store)
            return store.group_consumer(group, ttl_s=ttl_s, **reading)
        reading["codec"] = given["codec"]
        if group is None:
            return client.consumer(topic, checkpoint=self.of_records["checkpoint"], **reading)
        return client.consumer(topic, group=group, ttl_s=ttl_s, **reading)

    def _queue(self, client: "Client | AsyncClient") -> Any:
        if self.of_store is None:
            return client.queue(**self.of_queue)
        store = client.event_store(self.of_queue["topic"], **self.of_store)
        names = "group", "max_attempts", "start", "ttl_s"
        return store.queue(**{name: self.of_queue[name] for name in names})

    def _signals(self, stop: Callable[[], object]) -> AbstractContextManager[None]:
        """Return a block in which the first signal calls ``stop``, in another thread. If the block
        does not end in time after that, the process exits with 1."""
        limit_s = self.of_work.grace_s + LEAVE_S

        def on_signal() -> None:
            # Otherwise threads that compute can delay the last outcomes beyond the limit.
            sys.setswitchinterval(min(sys.getswitchinterval(), _SWITCH_S))
            with suppress(RuntimeError):  # the event loop was closed just now
                stop()
            self._log("worker_stopping")

        def on_overdue() -> None:
            message = (
                f"the queue consumer has not stopped within {limit_s:g} s, because a handler "
                "cannot be cancelled or the cluster does not answer: its jobs are delivered again"
            )
            print_error(message, "FAILED", {}, self.context.json)

        return stopped_by_signals(on_signal, limit_s, on_overdue)

    def _log(self, event: str) -> None:
        from quorumlog._base.runtime.logger import get_logger

        get_logger(__name__).info(event, topic=self.of_queue["topic"], group=self.of_queue["group"])
