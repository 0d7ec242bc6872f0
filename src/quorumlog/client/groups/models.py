"""The values that groups and queues return."""

from dataclasses import dataclass
from typing import Literal, NamedTuple

from quorumlog.client.models import ConsumedRecord


class TopicPartition(NamedTuple):
    """One partition of a topic, as in the ``assignment`` of a consumer."""

    topic: str
    partition: int


@dataclass(frozen=True, slots=True)
class GroupMember:
    """A member of a consumer group, or a queue consumer, in
    ``client.group(name).describe().members``.

    Attributes:
        id: the id of its lease. For a Kafka client, a hash of its member id.
        instance: the name of a static member, or None.
        client: its host and process id.
    """

    id: int
    instance: str | None
    client: str
    topics: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class StuckRecord:
    """A record that a handler has failed on, has postponed, or has had for long. It is in ``stuck``
    of a partition of ``client.group(name).describe()``, and ``skip`` gives it up.

    Attributes:
        attempts: the calls that have failed. Postponing it costs none.
        waited_s: the time since its first call without success.
        reason: the last exception, as in a dead letter.
    """

    offset: int
    attempts: int
    waited_s: float
    reason: str
    is_redriven: bool


@dataclass(frozen=True, slots=True)
class GroupPartition:
    """How far a group is in one partition, in ``client.group(name).describe().partitions``.

    Attributes:
        position: the next offset to read. In a queue, earlier records may be unfinished.
        end: the offset that the next record will get.
        lag: the number of records that are not finished.
        lag_s: the age of the oldest of them; 0 without any. A lower bound if that record is in
            object storage, and the bucket does not respond in time.
        member: in a consumer group, the id of the member that reads the partition, or None.
        delivered: in a queue, the records that queue consumers have.
        waiting: in a queue, the records before ``position`` that wait for a time, for an earlier
            record of their key, or for another attempt. In a consumer group, the redriven dead
            letters that are not finished.
        is_blocked: the queue has reached a limit of unfinished records. So the records from
            ``position`` on have to wait, even if they are due.
        deleted: in a consumer group, the number of offsets from ``position`` on that retention or
            ``delete_before`` has deleted. Unless it is 0, a member raises ``OffsetOutOfRange``.
            In a queue, the jobs that were deleted before they were finished, until ``accept_loss``.
        stuck: up to five of the records that hold it up, the oldest first. In a consumer group,
            only a member that runs ``work`` names them. A queue names the first one.
    """

    topic: str
    partition: int
    position: int
    end: int
    lag: int
    lag_s: float
    member: int | None = None
    delivered: int = 0
    waiting: int = 0
    is_blocked: bool = False
    deleted: int = 0
    stuck: tuple[StuckRecord, ...] = ()


@dataclass(frozen=True, slots=True)
class GroupInfo:
    """A consumer group or a queue, as ``client.group(name).describe`` returns it.

    Attributes:
        dead_letters: by topic, the number of dead letters that were not redriven. It is empty for a
            consumer group that has never had a ``dead_letter_topic``.
    """

    name: str
    kind: Literal["consumer", "queue"]
    members: tuple[GroupMember, ...]
    partitions: tuple[GroupPartition, ...]
    dead_letters: dict[str, int]

    @property
    def lag(self) -> int:
        return sum(each.lag for each in self.partitions)


class Reset(NamedTuple):
    """What ``client.group(name).reset`` returns for each partition: the committed offset before and
    after. None: the group had none."""

    partition: int
    before: int | None
    after: int


class DeadLetter(NamedTuple):
    """A record that a queue, or the ``work`` of a consumer group, has given up.
    ``client.group(name).dead_letters`` returns these.

    Attributes:
        record: the record with the topic, partition, offset and time that it had at first.
        offset: its offset in its partition of the dead-letter topic.
    """

    record: ConsumedRecord
    attempts: int
    reason: str
    offset: int
