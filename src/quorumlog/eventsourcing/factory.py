"""Creates the recorders of an application from the settings in its environment."""

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from eventsourcing.dcb.api import DCBRecorder
from eventsourcing.dcb.persistence import DCBInfrastructureFactory
from eventsourcing.persistence import (
    AggregateRecorder,
    ApplicationRecorder,
    InfrastructureFactory,
    ProcessRecorder,
)
from eventsourcing.utils import Environment, EnvType, resolve_topic

from quorumlog.eventsourcing.decisions import QuorumlogDCBRecorder
from quorumlog.eventsourcing.library_errors import LIBRARY_ERRORS
from quorumlog.eventsourcing.open_logs import OPEN_LOGS
from quorumlog.eventsourcing.places import place_of
from quorumlog.eventsourcing.recorders import (
    QuorumlogAggregateRecorder,
    QuorumlogApplicationRecorder,
    QuorumlogProcessRecorder,
    QuorumlogTrackingRecorder,
)
from quorumlog.eventsourcing.snapshots import QuorumlogSnapshotRecorder
from quorumlog.eventstore.ports import EventLog
from quorumlog.log.cleaning.compaction_plan import Compaction

R = TypeVar("R")


class QuorumlogFactory(
    InfrastructureFactory[QuorumlogTrackingRecorder],
    DCBInfrastructureFactory[QuorumlogTrackingRecorder],
):
    """Each application has logs of its own, which are created when they are needed.

    They are directories in ``QUORUMLOG_PATH``, or topics of the cluster ``QUORUMLOG_SERVER``. Those
    of the application ``Orders`` are ``orders_events``, ``orders_snapshots``, ``orders_tracking``
    and ``orders_decisions``. One of the two settings is required. With ``QUORUMLOG_PATH`` set to
    ``:memory:``, the logs are in memory, and belong to one factory.
    """

    QUORUMLOG_PATH = "QUORUMLOG_PATH"
    QUORUMLOG_SERVER = "QUORUMLOG_SERVER"

    def __init__(self, env: Environment | EnvType | None) -> None:
        super().__init__(env)
        with LIBRARY_ERRORS:
            self._place = place_of(
                self.env.get(self.QUORUMLOG_PATH), self.env.get(self.QUORUMLOG_SERVER), self.env
            )
        self._releases: list[weakref.finalize[..., Any]] = []

    def aggregate_recorder(self, purpose: str = "events") -> AggregateRecorder:
        if purpose == "events":
            return self._recorder(QuorumlogAggregateRecorder, purpose)
        events = None
        if purpose == "snapshots" and self._place.records_losses:
            events = self._recorder(QuorumlogAggregateRecorder, "events")
        return self._recorder(partial(QuorumlogSnapshotRecorder, _events=events), purpose)

    def application_recorder(self) -> ApplicationRecorder:
        chosen = self._chosen(self.APPLICATION_RECORDER_TOPIC, QuorumlogApplicationRecorder)
        return self._recorder(chosen, "events")

    def tracking_recorder(
        self, tracking_recorder_class: type[QuorumlogTrackingRecorder] | None = None
    ) -> QuorumlogTrackingRecorder:
        chosen = tracking_recorder_class or self._chosen(
            self.TRACKING_RECORDER_TOPIC, QuorumlogTrackingRecorder
        )
        # Only the newest tracking record and the present values of a view are needed.
        return self._recorder(chosen, "tracking", Compaction())

    def process_recorder(self) -> ProcessRecorder:
        chosen = self._chosen(self.PROCESS_RECORDER_TOPIC, QuorumlogProcessRecorder)
        return self._recorder(chosen, "events")

    def dcb_recorder(self) -> DCBRecorder:
        return self._recorder(QuorumlogDCBRecorder, "decisions")

    def close(self) -> None:
        """Close the logs, except those that other applications of this process use."""
        if not self._releases:
            return
        while self._releases:
            self._releases.pop()()
        with LIBRARY_ERRORS:
            OPEN_LOGS.close_released()

    def _chosen(self, setting: str, default: type[R]) -> type[R]:
        topic = self.env.get(setting)
        chosen: type[R] = resolve_topic(topic) if topic else default
        return chosen

    def _recorder(
        self,
        create: Callable[[EventLog, str], R],
        purpose: str,
        compaction: Compaction | None = None,
    ) -> R:
        name = f"{self.env.name.lower() or 'stored'}_{purpose}"
        with LIBRARY_ERRORS:
            shared = OPEN_LOGS.open(
                f"{self._place.name}/{name}", lambda: self._place.open(name, compaction)
            )
        recorder = create(shared.log, self._codec())
        # Many programs never close their applications.
        release = weakref.finalize(recorder, OPEN_LOGS.released.append, shared)
        self._releases.append(release)
        return recorder

    def _codec(self) -> str:
        """The name in the header ``codec`` of the events."""
        settings = (
            self.MAPPER_TOPIC,
            self.TRANSCODER_TOPIC,
            self.COMPRESSOR_TOPIC,
            self.CIPHER_TOPIC,
            "CIPHER_KEY",
        )
        return "eventsourcing" if any(map(self.env.get, settings)) else "json"
