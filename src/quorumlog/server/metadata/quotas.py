"""The quotas in the metadata, and the topics that each of them covers (docs/design/security.md).

A quota has a subject and some named limits. The subject is a principal, the default for all
principals, or a prefix of names. They are written ``principal:NAME``, ``principal:*`` and
``prefix:TEXT``. A topic counts for the principal that owns it, and for every prefix of its name.

The metadata itself enforces only the limits on the numbers of partitions and of groups, when a
topic is created or grows. *Group* here is a consumer group or a queue, never a Raft group.
``access/quotas/`` enforces the other limits.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from quorumlog._shared.permissions.policy import Policy
from quorumlog._shared.permissions.rules import ANONYMOUS, CLUSTER, MANAGE, check_principal
from quorumlog.errors import InvalidArgument, QuotaExceeded
from quorumlog.protocol.group_keys import SharedId
from quorumlog.protocol.names import GROUP_TABLE, IDS_TABLE, QUEUE_TABLE, SHARED_GROUP
from quorumlog.protocol.quotas import (
    DEFAULT,
    GROUPS,
    NO_LIMIT,
    PARTITIONS,
    PREFIX,
    PRINCIPAL,
    check_limits,
)
from quorumlog.server.metadata._pb import metadata_pb2
from quorumlog.server.metadata.model import Topic

MAX_QUOTAS: Final = 1000

GROUP_TABLES: Final = (GROUP_TABLE, QUEUE_TABLE, SHARED_GROUP)


@dataclass(frozen=True)
class Quotas:
    """All quotas of a cluster.

    A change makes a new object, so others can keep what they derive from one.

    Attributes:
        by_subject: the limits as they were set, by subject and by the name of the limit.
    """

    by_subject: Mapping[str, Mapping[str, int]] = field(default_factory=dict)

    def changed_by(self, message: metadata_pb2.SetQuota) -> "Quotas":
        """The quotas after ``message``, which sets some limits, or without any deletes a quota."""
        subject = message.subject
        changed = dict(self.by_subject)
        if not message.limits:
            changed.pop(subject, None)
        elif subject in changed or len(changed) < MAX_QUOTAS:
            changed[subject] = {**changed.get(subject, {}), **_limits_in(message)}
        else:
            raise InvalidArgument(
                f"there can be at most {MAX_QUOTAS} quotas: delete one, or use {DEFAULT}"
            )
        return Quotas(changed)

    def limits_of(self, subject: str, policy: Policy) -> dict[str, int]:
        """The limits that are in effect. A principal's own limit replaces that of the default, and
        ``NO_LIMIT`` cancels it. The default does not apply to principals that may manage the
        cluster, because they must be able to correct it."""
        limits = self.by_subject.get(subject, {})
        if subject.startswith(PRINCIPAL) and DEFAULT in self.by_subject:
            principal = subject.removeprefix(PRINCIPAL)
            if not policy.allows(principal, MANAGE, CLUSTER):
                limits = {**self.by_subject[DEFAULT], **limits}
        return {name: limit for name, limit in limits.items() if limit != NO_LIMIT}

    def prefixes_of(self, name: str) -> list[str]:
        """The subjects whose prefix a topic, a table or a group has. The internal table of a group
        counts under the group's name, and that for the message ids of a topic under the topic's."""
        for internal in (*GROUP_TABLES, IDS_TABLE):
            if name.startswith(internal):
                name = name.removeprefix(internal)
                break
        subjects = (PREFIX + name[:size] for size in self._prefix_sizes if size <= len(name))
        return [subject for subject in subjects if subject in self.by_subject]

    def subjects_of(self, topic: Topic) -> list[str]:
        """The subjects for which ``topic`` counts: its owner, and the prefixes of its name."""
        owner = [PRINCIPAL + topic.owner] if topic.owner else []
        return owner + self.prefixes_of(topic.name)

    def counts(self, topics: Iterable[Topic]) -> Iterator[tuple[str, str, int]]:
        """For each topic and each of its subjects: that subject, a limit, and the topic's share."""
        for topic in topics:
            for subject in self.subjects_of(topic):
                yield subject, _counted_as(topic), len(topic.partitions)

    def check_growth(
        self, topic: Topic, partitions: int, topics: Iterable[Topic], policy: Policy
    ) -> None:
        """Raise QuotaExceeded unless ``topic`` can get this number of further partitions.

        ``topics`` are all present topics. They are iterated once for each limit.
        """
        name = _counted_as(topic)
        for subject in self.subjects_of(topic):
            limit = self.limits_of(subject, policy).get(name)
            if limit is not None:
                _check_room(subject, name, self._used(subject, name, topics), partitions, limit)

    def check_shared_group(
        self,
        new: SharedId,
        count_shared: Callable[[str], int],
        topics: Callable[[], Iterable[Topic]],
        policy: Policy,
    ) -> None:
        """Raise QuotaExceeded unless the shared table can get the group ``new``, beside the groups
        that it has and those with tables of their own. The metadata does not know the former, so
        the leader of that table calls this, and counts them for a subject in ``count_shared``."""
        for subject in self.subjects_of_shared(new):
            limit = self.limits_of(subject, policy).get(GROUPS)
            if limit is not None:
                used = count_shared(subject) + self._used(subject, GROUPS, topics())
                _check_room(subject, GROUPS, used, 1, limit)

    def subjects_of_shared(self, shared: SharedId) -> list[str]:
        """As :meth:`subjects_of`, for a group in the shared table."""
        owner = [PRINCIPAL + shared.owner] if shared.owner else []
        return owner + self.prefixes_of(SHARED_GROUP + shared.group)

    def _used(self, subject: str, name: str, topics: Iterable[Topic]) -> int:
        return sum(
            count
            for counted_for, counted_as, count in self.counts(topics)
            if counted_for == subject and counted_as == name
        )

    @cached_property
    def _prefix_sizes(self) -> list[int]:
        """The lengths of all prefixes. A name is looked up once for each, not compared with all."""
        prefixes = (subject for subject in self.by_subject if subject.startswith(PREFIX))
        return sorted({len(subject) - len(PREFIX) for subject in prefixes})


def _check_room(subject: str, name: str, used: int, more: int, limit: int) -> None:
    if used + more > limit:
        raise QuotaExceeded(
            f"{subject} has {used} of its {limit} {name}, and cannot have {more} more: delete "
            "some, or ask an operator to raise the quota",
            subject,
            name,
        )


def check_quota(message: metadata_pb2.SetQuota) -> None:
    """Raise InvalidArgument if no state could accept ``message``."""
    if message.limits:
        check_limits(message.subject, _limits_in(message))
        subject = message.subject
        if subject.startswith(PRINCIPAL) and subject not in (DEFAULT, PRINCIPAL + ANONYMOUS):
            check_principal(subject.removeprefix(PRINCIPAL))


def _limits_in(message: metadata_pb2.SetQuota) -> dict[str, int]:
    return {limit.name: limit.value for limit in message.limits}


def _counted_as(topic: Topic) -> str:
    """The name of the limit for which the partitions of ``topic`` count.

    A consumer group has one table with one partition, so these partitions count the groups.
    """
    return GROUPS if topic.config.table and topic.name.startswith(GROUP_TABLES) else PARTITIONS
