"""Reads and changes the settings of a consumer group (``groups/timing.py``), at any node.

They are keys of the group. So setting one creates a missing group, and they end with the group.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from quorumlog._shared.permissions.rules import MANAGE, READ
from quorumlog.coordination.models import Entry
from quorumlog.coordination.table import AsyncTable
from quorumlog.errors import ComparisonFailed, QuorumlogError, TimedOut, Unavailable
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.names import topic_of_table
from quorumlog.protocol.topic_id import ANY_TOPIC
from quorumlog.server.kafka.call import Call
from quorumlog.server.kafka.errors import Refusal
from quorumlog.server.kafka.groups import calls, timing
from quorumlog.server.kafka.groups.names import group_code
from quorumlog.server.kafka.groups.timing import HEARTBEAT, RANGES_MS, SESSION
from quorumlog.server.kafka.lookups import reading_within
from quorumlog.server.kafka.settings.changing import Edit, Operation
from quorumlog.server.kafka.settings.definitions import Kind, invalid
from quorumlog.server.kafka.settings.shown import Setting, Source
from quorumlog.server.kafka.wire.codes import Code

_ATTEMPTS: Final = 5
"""How often a change is computed, if other changes overtake it."""


async def describe(call: Call, group: str) -> list[tuple[Setting, list[Setting]]]:
    """Return each setting with its synonyms. As in Kafka, a missing group has the defaults."""
    with _codes_of_groups():
        given = _given(await _stored(call, await calls.checked_table_of_members(call, group, READ)))
    described = []
    for name, number in timing.defaults().items():
        default = Setting(f"group.{name}", str(number), Kind.INT, Source.DEFAULT)
        if name in given:
            setting = Setting(name, str(given[name]), Kind.INT, Source.GROUP)
            described.append((setting, [setting, default]))
        else:
            described.append((default._replace(name=name), [default]))
    return described


async def alter(
    call: Call, group: str, edits: Sequence[Edit], *, validate_only: bool, resets_others: bool
) -> None:
    """With ``resets_others``, the settings that ``edits`` do not name get their defaults."""
    with _codes_of_groups():
        for _ in range(_ATTEMPTS):
            table = await calls.checked_table_of_members(call, group, MANAGE)
            stored = await _stored(call, table)
            wanted = _edited({} if resets_others else _given(stored), edits)
            if validate_only or not (wanted or stored):
                return
            store = await calls.create_if_missing(call, table)
            with suppress(ComparisonFailed):
                return await _write(call.node.groups.table(*store), stored, wanted)
    raise TimedOut(f"other requests keep changing the settings of {group!r}: send this one again")


@contextmanager
def _codes_of_groups() -> Iterator[None]:
    """The handlers would give an error the code that it has for a topic."""
    try:
        yield
    except QuorumlogError as error:
        code = group_code(error)
        if code == Code.NOT_COORDINATOR:  # admin clients do not send these requests to one
            raise Unavailable(str(error)) from error
        if code == Code.GROUP_AUTHORIZATION_FAILED:
            raise Refusal(code, str(error)) from error
        raise


async def _stored(call: Call, table: str) -> dict[str, Entry[bytes]]:
    """The keys of the settings, by name. This node may not know a new group yet."""
    groups = call.node.groups
    table = await groups.confirmed(table)
    topic = topic_of_table(table)
    async with reading_within():
        is_known = call.node.broker.metadata.has_topic(topic)
        if not is_known and await groups.client._groups.find(topic) is None:
            return {}
        wanted = [keys.KAFKA_SETTING + name for name in RANGES_MS]
        found = await groups.table(table, ANY_TOPIC).get_many(wanted)
    return {key.removeprefix(keys.KAFKA_SETTING): entry for key, entry in found.items()}


def _given(stored: dict[str, Entry[bytes]]) -> dict[str, int]:
    return timing.given_in({name: entry.value for name, entry in stored.items()})


def _edited(given: dict[str, int], edits: Sequence[Edit]) -> dict[str, int]:
    given = dict(given)
    for name, text, operation in edits:
        if operation not in list(Operation):
            raise Refusal(Code.INVALID_REQUEST, f"the operation must be 0 to 3, not {operation}")
        if operation == Operation.DELETE:
            given.pop(name, None)
            continue
        if name not in RANGES_MS:
            raise invalid(f"there is no group setting {name[:100]!r}: use {SESSION} or {HEARTBEAT}")
        if operation != Operation.SET:
            raise invalid(f"{name} is not a list: set it or delete it")
        text = (text or "").strip()
        number = timing.number_in(name, text)
        if number is None:
            lowest, highest = RANGES_MS[name]
            raise invalid(f"{name} must be from {lowest} to {highest}, not {text[:100]!r}")
        given[name] = number
    session_ms, heartbeat_ms = timing.timing_of(given)
    if heartbeat_ms >= session_ms:
        raise invalid(f"{HEARTBEAT} ({heartbeat_ms}) must be less than {SESSION} ({session_ms})")
    return given


async def _write(
    table: AsyncTable[bytes], stored: dict[str, Entry[bytes]], wanted: dict[str, int]
) -> None:
    """Raises ComparisonFailed if ``stored`` is outdated: the settings are checked together."""
    transaction = table.transaction()
    for name in RANGES_MS:
        key = keys.KAFKA_SETTING + name
        transaction.if_revision(key, stored[name].revision if name in stored else 0)
        if name in wanted:
            transaction.put(key, b"%d" % wanted[name])
        else:
            transaction.delete(key)
    await transaction.commit()
