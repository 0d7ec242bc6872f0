"""The quotas in the metadata, and the topics that each of them covers (decision 0055)."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from quorumlog.broker._pb import metadata_pb2
from quorumlog.broker.metadata.model import Topic
from quorumlog.errors import InvalidArgument, QuotaExceeded
from quorumlog.permissions.policy import Policy
from quorumlog.permissions.rules import ANONYMOUS, CLUSTER, MANAGE, check_principal
from quorumlog.protocol.names import GROUP_TABLE, IDS_TABLE, QUEUE_TABLE
from quorumlog.protocol.quotas import (
    DEFAULT,
    GROUPS,
    NO_LIMIT,
    PARTITIONS,
    PREFIX,
    PRINCIPAL,
    check_limits,
)

MAX_QUOTAS: Final = 1000

GROUP_TABLES: Final = (GROUP_TABLE, QUEUE_TABLE)


@dataclass(frozen=True)
class Quotas:
    """A change makes a new object, so others can keep what they derive from one.

    Attributes:
        by_subject: the limits as they were set.
    """

    by_subject: Mapping[str, Mapping[str, int]] = field(default_factory=dict)

    def changed_by(self, message: metadata_pb2.SetQuota) -> "Quotas":
        subject, changed = message.subject, dict(self.by_subject)
        if not message.limits:
            changed.pop(subject, None)
        elif subject in changed or len(changed) < MAX_QUOTAS:
            changed[subject] = {**changed.get(subject, {}), **_limits_in(message)}
        else:
            raise InvalidArgument(
                f"a cluster can have {MAX_QUOTAS} quotas: delete one, or use {DEFAULT}"
            )
        return Quotas(changed)

    def limits_of(self, subject: str, policy: Policy) -> dict[str, int]:
        """The limits that are in effect. The default leaves out operators, who must be able to
        correct it."""
        limits = self.by_subject.get(subject, {})
        if subject.startswith(PRINCIPAL) and DEFAULT in self.by_subject:
            principal = subject.removeprefix(PRINCIPAL)
            if not policy.allows(principal, MANAGE, CLUSTER):
                limits = {**self.by_subject[DEFAULT], **limits}
        return {name: limit for name, limit in limits.items() if limit != NO_LIMIT}

    def prefixes_of(self, name: str) -> list[str]:
        """The subjects whose prefix a topic, a table or a group has. The tables of a group, and
        that of the ids of a topic, count with its name."""
        for internal in (*GROUP_TABLES, IDS_TABLE):
            if name.startswith(internal):
                name = name.removeprefix(internal)
                break
        subjects = (PREFIX + name[:size] for size in self._prefix_sizes if size <= len(name))
        return [subject for subject in subjects if subject in self.by_subject]

    def subjects_of(self, topic: Topic) -> list[str]:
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
        """Raise QuotaExceeded unless ``topic`` can get this number of further partitions."""
        name = _counted_as(topic)
        for subject in self.subjects_of(topic):
            if (limit := self.limits_of(subject, policy).get(name)) is not None:
                used = sum(count for *what, count in self.counts(topics) if what == [subject, name])
                if used + partitions > limit:
                    raise QuotaExceeded(
                        f"{subject} has {used} of its {limit} {name}, and cannot have {partitions} "
                        "more: delete some, or ask an operator to raise the quota",
                        subject,
                        name,
                    )

    @cached_property
    def _prefix_sizes(self) -> list[int]:
        prefixes = (each for each in self.by_subject if each.startswith(PREFIX))
        return sorted({len(each) - len(PREFIX) for each in prefixes})


def check_quota(message: metadata_pb2.SetQuota) -> None:
    """Raise InvalidArgument if no state could accept ``message``."""
    if message.limits:
        check_limits(message.subject, _limits_in(message))
        subject = message.subject
        if subject.startswith(PRINCIPAL) and subject not in (DEFAULT, PRINCIPAL + ANONYMOUS):
            check_principal(subject.removeprefix(PRINCIPAL))


def _limits_in(message: metadata_pb2.SetQuota) -> dict[str, int]:
    return {each.name: each.value for each in message.limits}


def _counted_as(topic: Topic) -> str:
    """A table has one partition, and a group has one table."""
    return GROUPS if topic.config.table and topic.name.startswith(GROUP_TABLES) else PARTITIONS
