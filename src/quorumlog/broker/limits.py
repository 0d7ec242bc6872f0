"""The limits of the gRPC services. Clients have the same ones."""

from dataclasses import dataclass

from quorumlog.errors import ConfigError
from quorumlog.types import MAX_BATCH_BYTES, MAX_MESSAGE_BYTES, MAX_RECORD_BYTES


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of requests and responses.

    - ``max_record_bytes``, ``max_batch_bytes``: a batch that exceeds them is refused.
    - ``max_unanswered_requests``, ``max_unanswered_bytes``: for each ProduceStream. At either, the
      server stops reading until it has sent responses. Higher values allow more requests in flight
      and use more memory.
    - ``fetch_bytes``, ``max_fetch_bytes``: default and maximum size of one response. A single
      larger batch is still returned.
    - ``max_wait_s``: maximum wait of a Fetch.
    - ``heartbeat_s``: interval between messages on an idle stream or subscription of Tail.
    """

    max_record_bytes: int = MAX_RECORD_BYTES
    max_batch_bytes: int = MAX_BATCH_BYTES
    max_unanswered_requests: int = 1024
    max_unanswered_bytes: int = 64 * 1024 * 1024
    fetch_bytes: int = 1024 * 1024
    max_fetch_bytes: int = 8 * 1024 * 1024
    max_wait_s: float = 30.0
    heartbeat_s: float = 5.0

    def __post_init__(self) -> None:
        if not 0 < self.max_record_bytes <= self.max_batch_bytes <= MAX_BATCH_BYTES:
            raise ConfigError(
                f"limits: 0 < record ({self.max_record_bytes}) <= batch ({self.max_batch_bytes}) "
                f"<= {MAX_BATCH_BYTES} bytes"
            )
        if not 0 < self.fetch_bytes <= self.max_fetch_bytes <= MAX_MESSAGE_BYTES // 2:
            raise ConfigError(
                f"limits: 0 < fetch ({self.fetch_bytes}) <= largest fetch "
                f"({self.max_fetch_bytes}) <= {MAX_MESSAGE_BYTES // 2} bytes"
            )
        if self.max_unanswered_requests < 1 or self.max_unanswered_bytes < MAX_MESSAGE_BYTES:
            raise ConfigError(
                "limits: a stream needs room for at least one unanswered request of "
                f"{MAX_MESSAGE_BYTES} bytes"
            )
        if self.max_wait_s <= 0 or self.heartbeat_s <= 0:
            raise ConfigError("limits: the longest wait and the heartbeat must be greater than 0 s")
