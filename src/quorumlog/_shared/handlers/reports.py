"""What the log and the metrics say about the handlers of a consumer or a subscription."""

from quorumlog._base.runtime.logger import get_logger
from quorumlog._base.runtime.metrics import Histogram
from quorumlog._shared.handlers.calls import Call
from quorumlog._shared.handlers.lots import part_of
from quorumlog._shared.handlers.options import RecordOptions
from quorumlog._shared.handlers.policy import Blame, PostponedLog
from quorumlog._shared.handlers.source import Source

_log = get_logger(__name__)


class Reports:
    """Those of one call of ``work``."""

    def __init__(self, source: Source, options: RecordOptions) -> None:
        self._source = source
        self._options = options
        self._metrics = source.client.metrics
        self._durations: Histogram | None = None
        self._postponed = PostponedLog(options)

    def begin(self) -> None:
        if self._metrics is not None:
            self._durations = self._metrics.work_began(self._source)

    def end(self) -> None:
        if self._metrics is not None:
            self._metrics.work_ended(self._source)

    def called(self, call: Call) -> None:
        """The inputs of a slice each count with their average."""
        if self._durations is not None and call.has_begun and call.begun_count:
            count = call.begun_count // call.input_size
            self._durations.observe(call.duration_s / count, count)

    def succeeded(self, durations_s: list[float]) -> None:
        """For calls of one input each."""
        if self._durations is not None:
            for duration_s in durations_s:
                self._durations.observe(duration_s)

    def failed(
        self, call: Call, index: int, error: BaseException, blame: Blame = Blame.FAILED
    ) -> None:
        """``index``: that of the first record of the input."""
        where = self._source.describe(call.records[index : index + call.input_size])
        if blame is Blame.NOT_NOW:
            return self._postponed.note(where, error)
        _log.warning(
            "handler_failed",
            partition=part_of(call.runs, index, index + 1)[0].partition,
            offset=self._source.offset_of(call.records[index]),
            input=where,
            error="",
            exc_info=error,
            describe=self._options.describe,
        )

    def retried(self, blame: Blame) -> None:
        if self._metrics is not None:
            self._metrics.retried(self._source.name, blame.value)

    def dead_lettered(self) -> None:
        if self._metrics is not None:
            self._metrics.dead_lettered(self._source.name)
