"""The members of a consumer group of Kafka's clients, as keys of the group's table.

All keys about members end with one lease, which the coordinator renews. So a group becomes empty
also if it has lost its coordinator and no member asks the next one.

The coordinator appends :func:`writes` after each change, and the next coordinator continues with
:func:`load`, so that a failover needs no rebalance. The keys are
(:mod:`quorumlog.protocol.group_keys`):

- ``KAFKA_GENERATION`` and ``KAFKA_TYPE``: the number of the last rebalance, and the type of the
  members, such as "consumer". These two stay when the group is empty.
- ``KAFKA_MEMBERS``: all members with their subscriptions and assignments, as JSON.
- ``KAFKA_MEMBER`` and an id: one member, in the form of native members, so that the same tools show
  both kinds.

A group that the node assigns has other values in the last two (``seats.py``).
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator
from typing import Any, Final

from quorumlog.coordination.table import AsyncTable
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol.kafka_assignments import CONSUMER
from quorumlog.protocol.table_limits import MAX_VALUE_BYTES
from quorumlog.server.groups.stores.store import GroupRows, Write
from quorumlog.server.kafka.groups.limits import MAX_NAME_BYTES
from quorumlog.server.kafka.groups.rebalance import Group, Member, State

_MAX_SHOWN_BYTES: Final = MAX_VALUE_BYTES
"""The limit for the topics in the keys of all members, so that one batch has room for all keys."""


def native_members(rows: GroupRows) -> list[keys.Member]:
    """Return the members that use quorumlog's client. Those from before a restore do not count."""
    members = rows.under(keys.MEMBER)
    return _natives((key, row.value) for key, row in members if rows.has_live_lease(row))


def _natives(live: Iterable[tuple[str, bytes | None]]) -> list[keys.Member]:
    found = (
        keys.decode(keys.Member, value)
        for key, value in live
        if not key.startswith(keys.KAFKA_MEMBER)
    )
    return [member for member in found if member is not None]


def protocol_type_of(rows: GroupRows) -> str:
    return _protocol_type(rows.value(keys.KAFKA_TYPE) or b"")


def _protocol_type(value: bytes) -> str:
    return value[:MAX_NAME_BYTES].decode(errors="replace")


def lease_of(rows: GroupRows) -> int:
    """Return the lease of the members, or 0 if the group has no members of Kafka's protocol. Those
    from before a restore do not count."""
    row = rows.get(keys.KAFKA_MEMBERS)
    return row.lease if row is not None and rows.has_live_lease(row) else 0


def summary(rows: GroupRows, group: Group | None) -> tuple[State, str]:
    """The state and the protocol type that Kafka's tools see. ``group`` is None unless loaded."""
    if group is not None and group.members:
        return group.state, group.protocol_type
    if lease_of(rows):
        return State.STABLE, protocol_type_of(rows)
    if native_members(rows):
        return State.STABLE, CONSUMER
    return State.EMPTY, protocol_type_of(rows)


def load(group: Group, rows: GroupRows, now_s: float) -> None:
    """Fill a new ``group``. If the stored members cannot be read, they have to join again."""
    # Kafka's generation is a signed number of 32 bits.
    generation = keys.number_of(rows.value(keys.KAFKA_GENERATION)) or 0
    group.generation = generation % (1 << 31)
    group.protocol_type = protocol_type_of(rows)
    if lease_of(rows):
        _resume(group, rows.value(keys.KAFKA_MEMBERS) or b"", now_s)


async def fetch(table: AsyncTable[bytes]) -> tuple[Group, list[keys.Member]]:
    """Read a group that another node coordinates, and its native members."""
    found = await table.get_many([keys.KAFKA_TYPE, keys.KAFKA_MEMBERS])
    group = Group(new_id=str)
    if keys.KAFKA_TYPE in found:
        group.protocol_type = _protocol_type(found[keys.KAFKA_TYPE].value)
    if keys.KAFKA_MEMBERS in found and found[keys.KAFKA_MEMBERS].lease:
        _resume(group, found[keys.KAFKA_MEMBERS].value, now_s=0.0)
    entries = await table.list(keys.MEMBER)
    return group, _natives((entry.key, entry.value) for entry in entries if entry.lease)


def _resume(group: Group, value: bytes, now_s: float) -> None:
    """Give ``group`` the members in the JSON ``value``. Clients can write to the table too, so a
    value that makes no sense is ignored."""
    try:
        tree = json.loads(value)
        members = [member_of(member) for member in tree["members"]]
        protocol = str(tree["protocol"])
        leader = str(tree["leader"])
        is_stable = tree["stable"]
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError):
        return
    is_stable = is_stable is True and all(protocol in member.protocols for member in members)
    if members and set(members[0].protocols).intersection(
        *(member.protocols for member in members)
    ):
        group.protocol = protocol
        group.leader = leader
        group.resume(members, is_stable, now_s)


def member_of(tree: Any) -> Member:
    return Member(
        str(tree["id"]),
        None if tree["instance"] is None else str(tree["instance"]),
        str(tree["client_id"]),
        str(tree["host"]),
        int(tree["session_ms"]),
        int(tree["rebalance_ms"]),
        {name: b64decode(data) for name, data in tree["protocols"].items()},
        b64decode(tree["assignment"]),
    )


def member_tree(member: Member) -> dict[str, object]:
    return {
        "id": member.id,
        "instance": member.instance,
        "client_id": member.client_id,
        "host": member.host,
        "session_ms": member.session_ms,
        "rebalance_ms": member.rebalance_ms,
        "protocols": {name: b64encode(data).decode() for name, data in member.protocols.items()},
        "assignment": b64encode(member.assignment).decode(),
    }


def writes(group: Group, rows: GroupRows, lease: int) -> list[Write]:
    """Return the changes after which ``rows`` show ``group``."""
    wanted = [
        Write(keys.KAFKA_GENERATION, b"%d" % group.generation),
        Write(keys.KAFKA_TYPE, group.protocol_type.encode()),
        Write(keys.KAFKA_MEMBERS, _encode(group) if group.members else None, lease),
        *(Write(key, value, lease) for key, value in _shown(group)),
    ]
    if group.members:
        wanted.append(Write(keys.KAFKA_SEATED, None))
    kept = {write.key for write in wanted}
    members = rows.under(keys.KAFKA_MEMBER)
    gone = [Write(key, None) for key, _ in members if key not in kept]
    # A reset of the positions compares the revision of GENERATION.
    return [
        Write(keys.GENERATION, b""),
        *gone,
        *(write for write in wanted if _changes(rows, write)),
    ]


def _changes(rows: GroupRows, write: Write) -> bool:
    row = rows.get(write.key)
    if row is None:
        return write.value is not None
    return (row.value, row.lease) != (write.value, write.lease)


def _encode(group: Group) -> bytes:
    tree = {
        "protocol": group.protocol,
        "leader": group.leader,
        "stable": group.state is State.STABLE,
        "members": [member_tree(member) for member in group.members.values()],
    }
    value = json.dumps(tree, separators=(",", ":")).encode()
    # The members of such a large group join again at the next coordinator.
    return value if len(value) <= MAX_VALUE_BYTES else b"{}"


def _shown(group: Group) -> Iterator[tuple[str, bytes]]:
    """The keys by which operators and metrics see the members. The assignor skips these keys."""
    room_bytes = _MAX_SHOWN_BYTES
    for member in group.members.values():
        topics = list(group.topics_of(member))
        # In JSON, a topic also takes two quotes and a comma.
        room_bytes -= sum(len(topic) + 3 for topic in topics)
        # A seat is the name under which a static member keeps its partitions.
        seat = "" if member.instance is None else f"@{member.instance}"
        client = f"{member.host}:{member.client_id}"
        # When less than an eighth of the room is left, members are shown without their topics.
        shown = keys.Member(seat, topics if room_bytes >= _MAX_SHOWN_BYTES // 8 else [], client, 0)
        yield keys.KAFKA_MEMBER + member.id, keys.encode(shown)
