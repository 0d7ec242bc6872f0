"""The keys and values of consumer groups and queues, which users can also write."""

from typing import Final

from fuzz.target import Target, expect
from quorumlog._shared.tables.changes import Changes
from quorumlog._shared.tables.state import TableState
from quorumlog.errors import InvalidArgument
from quorumlog.protocol import group_keys as keys
from quorumlog.protocol import group_letters as letters
from quorumlog.protocol import stuck_records as stuck
from quorumlog.protocol.finished_ranges import _Stored, decode_ranges, encode_ranges
from quorumlog.protocol.group_keys import Death, Member, Owner, QueueSettings, Source
from quorumlog.protocol.pending_jobs import WAS_LOST, Pending, encode_chunk, record_of, states_in
from quorumlog.protocol.transaction_keys import ONGOING, Ending, Entry
from quorumlog.server.groups.queue_state import QueueState
from quorumlog.server.transactions.pending_offsets import PendingCommit, parse_key

_SOURCE: Final = Source("t", 3, 1)
_VALUES: Final = (
    Member("@a", ["t"], "ü", 5),
    Owner(7, 0),
    QueueSettings(),
    Death("t", 2, "no"),
    _Stored(3, [1, 9, 2, 5], 77),
    letters.LetterTopic([3], []),
    letters.Tally(1, 5, 2, [3]),
    letters.Redrive("d", 4, 0, [1, 2]),
    letters.OpenRound(7, 2),
    letters.Marks(9, 77, 70, 3, 4, ["t/3/1"], [5], [2], [7]),
    stuck.Stuck("t/3/1", 4, 1, 99, "no", True),
    stuck._Skips([4], [2]),
)

_OF_TRANSACTIONS = (
    Entry(7, 1, 1000, ONGOING, 20, 0, 0, 5, 55, [3, 4], ["g"]),
    Ending("x", 7, 2, True, 20, 30, [3, 4], ["g"]),
    PendingCommit(9, "{}", 0),
)


def _check_key(data: bytes) -> None:
    key = data.decode(errors="replace")
    pending = parse_key(keys.KAFKA_PENDING + key)
    if pending is not None:
        source, transaction = pending
        expect(f"{source}{transaction.suffix}" == key, "a pending offset has one key")
    if tally := letters.parse_tally_key(keys.LETTERS + key):
        expect(letters.tally_key(*tally) == keys.LETTERS + key, "a tally has one key")
    if origin := letters.origin_in(keys.REDRIVEN + key):
        expect(key.startswith(f"{origin}/"), "the redrives of a partition have one prefix")
    if stamp := letters.Stamp.parse(data):
        expect(letters.Stamp.parse(str(stamp).encode("latin-1")) == stamp, "a stamp is read back")
    seat, numbered = keys.parse_seat_key(keys.SEAT + key), keys.parse_numbered(key, keys.DEAD)
    if seat is not None:
        expect(keys.seat_key(*seat) == keys.SEAT + key, "an assignment has one key")
    elif numbered is not None:
        expect(numbered[0].partition < 1 << 32 and numbered[1] < 1 << 63, "numbers fit requests")
    else:
        raise InvalidArgument("the key is ignored")


def _check_value(data: bytes) -> None:
    ranges = decode_ranges(data, 3)
    expect(decode_ranges(encode_ranges(ranges, 3), 3) == ranges, "finished ranges are read back")
    expect(not ranges.covers(2), "finished ranges are above their position")
    marks = keys.decode(letters.Marks, data) or letters.NO_MARKS
    if len(marks.ends) < letters.MAX_REPEATS:
        repeated = marks.with_repeated(_SOURCE, 9, range(4, 6))
        expect(
            repeated.has_ended(_SOURCE, 8, 4, marks.first_ms), "a repetition ends its dead letters"
        )
    reported = stuck.stuck_in(data)
    expect(stuck.stuck_in(stuck.encode_stuck(reported)) == reported, "stuck records are read back")
    found = [
        each
        for each in (
            keys.decode(Member, data),
            keys.decode(Owner, data),
            keys.decode(QueueSettings, data),
            keys.decode(Death, data),
            keys.decode(_Stored, data),
            keys.decode(letters.LetterTopic, data),
            keys.decode(letters.Tally, data),
            keys.decode(letters.Redrive, data),
            keys.decode(letters.OpenRound, data),
            keys.decode(letters.Marks, data),
            keys.decode(stuck.Stuck, data),
            keys.decode(stuck._Skips, data),
            keys.decode(Entry, data),
            keys.decode(Ending, data),
            keys.decode(PendingCommit, data),
        )
        if each is not None
    ]
    if not found:
        raise InvalidArgument("the value is ignored")
    for value in found:
        expect(keys.decode(type(value), keys.encode(value)) == value, "it can be written again")


def _check_chunk(data: bytes) -> None:
    if not (records := [record_of(_SOURCE, 1, state) for state in sorted(states_in(data))]):
        raise InvalidArgument("the value is ignored")
    changes, queue = Changes(TableState(), 0), QueueState("t", QueueSettings(2, True))
    changes.begin()
    changes.write(f"{keys.POSITION}{_SOURCE}".encode(), b"128")
    changes.write(f"{keys.PENDING}{_SOURCE}/1".encode(), data)
    list(queue.add_lane(changes.state, _SOURCE))
    lane = queue.lanes[_SOURCE]
    for _ in range(2 * len(records)):
        queue.pass_time(1 << 64, 1 << 64)
        queue.deliver(1, 1, 64, 0)
        queue.write(changes)
        for record in [each for held in queue.held.values() for each in held]:
            queue.release(record, 0, "", WAS_LOST)
        queue.write(changes)
    for _ in records:
        queue.pass_time(1 << 64, 1 << 64)
        for record in queue.deliver(1, 1, 64, 0):
            queue.accept(record)
    expect(not lane.count + lane.delayed.count, "each record can be finished")


QUEUE_TARGETS: Final = (
    Target(
        "group-key",
        _check_key,
        (InvalidArgument,),
        lambda: [b"@a/owns/t/3/1", b"7/gives/t/3/10", b"dead/t/3/1/0000000000000000007"],
    ),
    Target(
        "group-value",
        _check_value,
        (InvalidArgument,),
        lambda: [*map(keys.encode, (*_VALUES, *_OF_TRANSACTIONS))],
    ),
    Target(
        "queue-states",
        _check_chunk,
        (InvalidArgument,),
        lambda: [encode_chunk(Pending(_SOURCE, at, at, 1, 9, 5, at % 2, 1, at) for at in range(3))],
    ),
)
