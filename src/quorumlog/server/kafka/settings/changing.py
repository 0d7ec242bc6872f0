"""Turns the edits of a request into a native change of a topic.

As in Kafka, the edits apply to the settings that the topic has been given, and the result is
checked as a whole.
"""

from collections.abc import Iterable
from dataclasses import asdict
from enum import IntEnum
from typing import Any, Final, NamedTuple

from quorumlog.errors import InvalidArgument
from quorumlog.protocol.topic_config import (
    COMPACT,
    ORIGINAL,
    TopicConfig,
    check_cleanup,
    kafka_edits_between,
    with_kafka_edits,
)
from quorumlog.server.kafka.call import KafkaNode
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.settings import definitions as names
from quorumlog.server.kafka.settings.definitions import (
    AS_RETENTION,
    DEFINITIONS,
    Kind,
    Texts,
    checked,
    invalid,
    is_on,
    items_of,
)
from quorumlog.server.kafka.settings.meaning import (
    DEFAULTS,
    config_after,
    given_settings,
    policy_in,
    why_untrue,
)
from quorumlog.server.kafka.settings.shown import NATIVE
from quorumlog.server.kafka.wire.codes import Code
from quorumlog.server.metadata.model import Topic

_TIERING: Final = (names.REMOTE, names.LOCAL_MS, names.LOCAL_BYTES)
_RETENTION_OF: Final = {
    names.LOCAL_MS: names.RETENTION_MS,
    names.LOCAL_BYTES: names.RETENTION_BYTES,
}


class Operation(IntEnum):
    """What an edit does, by its number in Kafka's protocol. The last two are for lists."""

    SET = 0
    DELETE = 1
    APPEND = 2
    SUBTRACT = 3


class Edit(NamedTuple):
    """One change of a setting that a request asks for. Its ``operation`` is not checked yet."""

    name: str
    value: str | None
    operation: int = Operation.SET


class Change(NamedTuple):
    """The result of a request's edits.

    Attributes:
        config, stored: what the topic has afterwards.
        native: the argument ``config`` of the native call. It names only what changes.
    """

    config: TopicConfig
    stored: Texts
    native: dict[str, Any]

    def is_made_in(self, topic: Topic) -> bool:
        """Whether ``topic`` has all that :attr:`native` names."""
        fields = dict(self.native)
        edits = fields.pop("kafka_settings", ())
        has_fields = all(getattr(topic.config, name) == value for name, value in fields.items())
        names_in_edits = (edit.partition("=")[0] for edit in edits)
        return has_fields and all(
            topic.kafka_settings.get(name) == self.stored.get(name) for name in names_in_edits
        )


def change_of(
    node: KafkaNode,
    before: TopicConfig,
    replicas: int,
    stored: Texts,
    edits: Iterable[Edit],
    *,
    resets_others: bool = False,
) -> Change:
    """Apply ``edits`` to a topic that has ``before`` and the ``stored`` settings.

    Args:
        resets_others: the settings that ``edits`` do not name get their defaults. That is what
            AlterConfigs does, unlike IncrementalAlterConfigs.

    Raises:
        Refusal: a setting is unknown, is named twice, or cannot have its value.
    """
    old = given_settings(before, replicas, stored)
    new = dict(old)
    if resets_others:
        # A program that knows nothing of an operator's local retention must not end the uploads.
        kept = () if is_on(stored, names.REMOTE) else _TIERING
        new = {name: old[name] for name in kept if name in old and before._is_tiered}
    named: set[str] = set()
    for edit in edits:
        if edit.name in named:
            raise Refusal(Code.INVALID_REQUEST, f"{edit.name[:100]} is given twice: give it once")
        named.add(edit.name)
        _apply(edit, new, before, replicas)
    after = config_after(before, old, new)
    _check_tiering(node, old, new, stored)
    # What native clients have set is not stored, unless the fields alone would lose it.
    derived = given_settings(after, replicas, {})
    wanted = {
        name: text
        for name, text in new.items()
        if name in named or stored.get(name) == text or derived.get(name) != text
    }
    wanted |= {name: text for name, text in stored.items() if name.startswith(ORIGINAL)}
    try:
        check_cleanup(before, after)
        return _change(before, after, stored, wanted)
    except InvalidArgument as error:
        raise invalid(str(error)) from error


def _change(before: TopicConfig, after: TopicConfig, stored: Texts, wanted: Texts) -> Change:
    """Raises InvalidArgument: the ``wanted`` settings are too large."""
    native = {
        name: value for name, value in asdict(after).items() if value != getattr(before, name)
    }
    edits = kafka_edits_between(stored, wanted)
    if edits:
        native["kafka_settings"] = edits
    return Change(after, with_kafka_edits(stored, edits), native)


def _apply(edit: Edit, settings: dict[str, str], config: TopicConfig, replicas: int) -> None:
    """Check one edit by itself, and make it in ``settings``."""
    name = edit.name
    if edit.operation not in list(Operation):
        raise Refusal(Code.INVALID_REQUEST, f"the operation must be 0 to 3, not {edit.operation}")
    if name in NATIVE:
        _check_stays(edit, config)
        return
    if edit.operation == Operation.DELETE:
        # Also for an unknown name: MirrorMaker deletes all that its source has at their defaults.
        settings.pop(name, None)
        return
    if edit.value is None:
        raise invalid(f"{name[:100]} has no value: give it one")
    text = checked(name, edit.value)
    if edit.operation != Operation.SET:
        text = _edited_list(name, settings, edit.operation, items_of(text))
    reason = why_untrue(name, text, config, replicas)
    if name == names.MIN_IN_SYNC and replicas == 2 and int(text) == 1:
        reason = "a topic with two replicas accepts no records without one of them: give it three"
    if reason is not None:
        raise invalid(f"{name} cannot be {text!r}, because {reason}")
    settings[name] = text


def _check_stays(edit: Edit, config: TopicConfig) -> None:
    """Raise Refusal unless an edit of a read-only setting asks for its present value."""
    field = NATIVE[edit.name].field
    wanted = str(getattr(DEFAULTS, field)) if edit.operation == Operation.DELETE else edit.value
    if wanted != str(getattr(config, field)):
        raise invalid(f"{edit.name} cannot be changed here: use `quorumlog topic alter`")


def _edited_list(name: str, settings: Texts, operation: int, items: list[str]) -> str:
    definition = DEFINITIONS[name]
    if definition.kind is not Kind.LIST:
        raise invalid(f"{name} is not a list: set it or delete it")
    present = items_of(settings.get(name, str(definition.default)))
    if operation == Operation.APPEND:
        return ",".join(dict.fromkeys(present + items))
    return ",".join(item for item in present if item not in items)


# -- settings that depend on each other ------------------------------------------------------------
# Native clients may set what Kafka refuses. That must not prevent the change of other settings.


def _check_tiering(node: KafkaNode, old: Texts, new: Texts, stored: Texts) -> None:
    if is_on(old, names.REMOTE) and names.REMOTE not in new:
        raise invalid(
            f"{names.REMOTE} is true, and without it all new records stay on the disks: keep it, "
            "or set it to false"
        )
    if not is_on(new, names.REMOTE):
        return
    if not is_on(old, names.REMOTE):
        try:
            node.broker.check_has_bucket()
        except InvalidArgument as error:
            raise invalid(f"{names.REMOTE} cannot be true: {error}") from error
    if COMPACT in policy_in(new):
        raise invalid(
            f"{names.REMOTE} cannot be true with {names.POLICY} compact, because uploaded records "
            "are not compacted: choose one of the two"
        )
    for local_name, whole_name in _RETENTION_OF.items():
        compared = [names.REMOTE, local_name]
        if local_name in stored:  # a program need not know the local limit of an operator
            compared.append(whole_name)
        if all(old.get(name) == new.get(name) for name in compared):
            continue
        local = int(new.get(local_name, AS_RETENTION))
        whole = int(new.get(whole_name, -1))
        if whole >= 0 and (local == -1 or local > whole):
            raise invalid(f"{local_name} must be 0 to {whole_name}, which is {whole}, not {local}")
