"""Writes random events to a store, and compares its indexed reads with a plain scan of its log.

Scavenging depends on the index, so the scan itself is compared with the acknowledged writes. They
are kept in a journal, with which another process continues after a kill. This module also runs with
releases 0.6 and 0.7, which then store tags as their nodes would for a newer client.
"""

import json
import os
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cache, reduce
from inspect import signature
from itertools import islice, takewhile
from operator import or_
from typing import NamedTuple
from uuid import UUID

import pytest

import quorumlog
from quorumlog import ABSENT, PRESENT, RecordIdReused, WrongExpectedVersion, eventstore
from quorumlog.eventstore import STREAM_DELETED, Event, EventStore, NewEvent, translation
from support.waiting import wait_for

TOPIC = "events"
WAIT_S = 90
DAY_MS = 86_400_000
HAS_QUERIES = hasattr(eventstore, "Query")

# Rare values are searched for, and common ones scanned. Some begin alike, also for a long time.
_LONG = "long" * 50
_STREAMS = {
    **dict.fromkeys(["a", "a\0", "a\0b", "ab", "é", "\U0010ffff", _LONG + "1", _LONG + "2"], 1),
    **{f"order-{number}": 1 for number in range(30)},
    "busy": 30,
}
_PREFIXES = ["a", "a\0", "b", "o", "order-1", "order-29", "é", "\U0010ffff", _LONG, "new", "none"]
_TYPES = {"paid": 100, "shipped": 20, "pai": 1, "refunded": 2, _LONG + "1": 1, _LONG + "2": 1}
_CORRELATIONS = {None: 60, "import": 30, "paid": 1, "r1": 1, "r10": 1, _LONG: 1, _LONG + "1": 1}
_TAGS = {"most": 240, "half": 128, 'a"b': 30, "paid": 8, "é": 3, _LONG: 1}
"""How many of 256 events have each."""


class Row(NamedTuple):
    position: int
    stream: str
    version: int
    type: str
    id: str
    correlation_id: str | None
    data: str | None


@cache
def tags_for(event_id):
    """The tags follow from the id, so the journal needs none."""
    draws = zip(_TAGS.items(), bytes.fromhex(event_id), strict=False)
    return sorted(tag for (tag, share), drawn in draws if drawn < share)


def store_tags_without_knowing_them():
    """For a process of an earlier release."""
    add_options = translation.add_options

    def add_with_tags(headers, event):
        add_options(headers, event)
        if tags := tags_for(event.id.hex):
            text = json.dumps(tags, ensure_ascii=False, separators=(",", ":"))
            headers["quorumlog-tags"] = text.encode()

    translation.add_options = add_with_tags


def rows_of(events):
    return [
        Row(e.position, e.stream, e.version, e.type, e.id.hex, e.correlation_id, e.data)
        for e in events
    ]


@contextmanager
def opened(address, compression=None, keys=None):
    """The store, and its *owner*: the client, or the log if ``address`` is an absolute path."""
    if address.startswith("/"):
        with quorumlog.open(
            address,
            key_index=True,
            segment_bytes=16_384,
            compaction=quorumlog.Compaction(min_dirty_ratio=0, keeps_history=True),
            housekeeping_interval_s=3600,
            compression=compression,
            keys=keys,
        ) as log:
            yield EventStore(log), log
        return
    with quorumlog.connect(address, request_timeout_s=WAIT_S) as client:
        config = {
            "key_index": True,
            "segment_bytes": 65_536,
            "compression": compression or "producer",
        }
        client.create_topic(TOPIC, config=config, exist_ok=True)
        yield client.event_store(TOPIC), client


class History:
    """What a store must have, according to the file ``journal``."""

    def __init__(self, journal):
        self._journal = journal
        self.rows = []
        self.is_scavenged = False
        self.start = 0
        self.truncating = None
        """The arguments of a truncation whose outcome is unknown."""
        self._first_positions = defaultdict(int)
        journal.touch()
        complete = journal.read_text().split("\n")[:-1]  # a kill may have cut the last line
        # Not written again, because a kill from another thread could leave it empty.
        os.truncate(journal, sum(len(line) + 1 for line in complete))
        for line in complete:
            self._apply(json.loads(line))

    def note(self, *fact):
        line = json.dumps(fact)
        with self._journal.open("a") as file:
            file.write(f"{line}\n")
        self._apply(json.loads(line))

    def _apply(self, fact):
        match fact:
            case ["appended", rows]:
                for row in map(Row._make, rows):
                    self.rows.append(row)
                    if row.type == STREAM_DELETED:
                        self._first_positions[row.stream] = row.position
            case ["truncating", *arguments]:
                self.truncating = arguments
            case ["truncated"]:
                (stream, version), self.truncating = self.truncating, None
                if events := self.events_of(stream):
                    first = next((row for row in events if row.version >= version), events[-1])
                    self._first_positions[stream] = first.position
            case ["trimmed", start]:
                self.rows = [row for row in self.rows if row.position >= start]
                self.start = start
            case ["lost", start, end]:
                self.rows = [row for row in self.rows if not start <= row.position < end]
            case ["scavenged"]:
                self.is_scavenged = True
            case _:
                raise ValueError(fact)

    @property
    def end(self):
        return self.rows[-1].position + 1 if self.rows else 0

    def is_deleted(self, row):
        return row.position < self._first_positions[row.stream]

    def is_live(self, row):
        return row.type != STREAM_DELETED and not self.is_deleted(row)

    def events_of(self, stream):
        return [row for row in self.rows if row.stream == stream and self.is_live(row)]

    def next_versions(self):
        return defaultdict(int, {row.stream: row.version + 1 for row in self.rows})


class ScannedStore:
    def __init__(self, store, owner, journal, rng):
        self._owner = owner
        self.store = store
        self.history = History(journal)
        self._rng = rng

    def continue_after_kill(self):
        """Settle the call that the kill has interrupted."""
        self.history.note("appended", rows_of(self.store.read_all(self.history.end)))
        if self.history.truncating:
            self.truncate(*self.history.truncating)

    def write(self, calls=8):
        for _ in range(calls):
            self._rng.choices([self.append, self.delete, self.truncate, self.race], [12, 2, 2, 1])[
                0
            ]()

    def append(self, count=None):
        rng, versions, rows = self._rng, self.history.next_versions(), []
        for _ in range(count or rng.choice([1, 1, 2, 5, 20, 150])):
            stream = self._any(_STREAMS) if rng.random() < 0.98 else f"new-{rng.getrandbits(32)}"
            if HAS_QUERIES and rows and rng.random() < 0.1:
                stream = ""
            labels = self._any(_TYPES), rng.randbytes(16).hex(), self._any(_CORRELATIONS)
            data = rng.randbytes(4).hex() * rng.choice([1, 10, 40])
            rows.append(Row(0, stream, versions[stream], *labels, data))
            versions[stream] += 1
        expected = {}
        for stream in rng.sample([rows[0].stream, self._any(_STREAMS)], rng.randrange(3)):
            events = self.history.events_of(stream)
            expected[stream] = rng.choice([events[-1].version, PRESENT]) if events else ABSENT
        options = {"expected": expected}
        if HAS_QUERIES and rng.random() < 0.2:
            query = eventstore.Query(tags=[rng.choice(list(_TAGS)[2:])])
            options["unless"] = self.store.load(query)
        appended = self.store.append_batch(map(_new_event, rows), **options)
        assert not appended.is_duplicate
        assert list(appended.versions) == [row.version for row in rows]
        placed = [row._replace(position=at) for at, row in enumerate(rows, appended.position)]
        self.history.note("appended", placed)

    def race(self):
        """Threads append to streams at once, two to each, with the same expected version."""
        rng, versions = self._rng, self.history.next_versions()
        streams = rng.sample(list(_STREAMS), 8)
        expected = {
            it: versions[it] - 1 if self.history.events_of(it) else ABSENT for it in streams
        }
        rows = [
            Row(0, stream, versions[stream], self._any(_TYPES), rng.randbytes(16).hex(), "r1", "")
            for stream in streams * 2
        ]

        def append(row):
            with suppress(WrongExpectedVersion):
                appended = self.store.append(*_new_event(row), expected=expected[row.stream])
                return row._replace(position=appended.position)

        with ThreadPoolExecutor(len(rows)) as threads:
            winners = sorted(filter(None, threads.map(append, rows)))
        assert sorted(row.stream for row in winners) == sorted(streams)
        self.history.note("appended", winners)

    def delete(self, stream=None):
        stream = stream or self._rng.choice(list(_STREAMS))
        events = self.history.events_of(stream)
        assert self.store.delete(stream) == bool(events)
        if events:
            [row] = rows_of(self.store.read_all(self.history.end))
            assert (row.stream, row.version) == (stream, events[-1].version + 1)
            self.history.note("appended", [row])

    def truncate(self, stream=None, version=None):
        if stream is None:
            stream = self._any(_STREAMS)
            version = self._rng.randrange(self.history.next_versions()[stream] + 2)
        self.history.note("truncating", stream, version)
        self.store.truncate(stream, version)
        self.history.note("truncated")

    def scavenge(self):
        """Delete the stream of the oldest event, and wait until that has left the log."""
        owner, history = self._owner, self.history
        oldest = next(row for row in history.rows if row.stream and history.is_live(row))
        self.delete(oldest.stream)
        for _ in range(4):
            self.append(150)  # seals the segment, also with compression
        self.history.note("scavenged")

        def is_gone():
            return next(self.store.read_all(oldest.position)).position > oldest.position

        if isinstance(owner, quorumlog.Client):
            lags = {"min_compaction_lag_ms": 0, "max_compaction_lag_ms": 100}
            owner.alter_topic(TOPIC, config={"cleanup": "scavenge", **lags})
            wait_for("scavenging", is_gone, WAIT_S)
            owner.alter_topic(TOPIC, config={"max_compaction_lag_ms": DAY_MS})
        else:
            owner.housekeep()  # this may only complete a pass that a kill has interrupted
            owner.housekeep()
            assert is_gone()

    def trim(self, start=None):
        if start is None:
            start = self._rng.choice(self.history.rows[: len(self.history.rows) // 2]).position
        if isinstance(self._owner, quorumlog.Client):
            self._owner.delete_before(TOPIC, 0, start, force=True)
        else:
            self._owner.delete_before(start)
        self.history.note("trimmed", start)

    def check(self, *, everything=False):
        """In a random order, because only the first read that meets a damaged index sees it."""
        scan = rows_of(self.store.read_all())
        self._compare(scan, self.history.rows, "the scan")
        rng, live = self._rng, list(filter(self.history.is_live, scan))
        streams = sorted({*_STREAMS, *(row.stream for row in scan)} - {""})
        with_streams = [row for row in live if row.stream]
        selections = [self._any_selection() for _ in range(8)]
        if everything:
            selections += [{"types": [name]} for name in _TYPES]
        else:
            streams = ["busy", *rng.sample(streams, 8)]
        checks = [
            *((self._check_stream, live, stream) for stream in streams),
            *((self._check_list, live, prefix) for prefix in ("", rng.choice(_PREFIXES))),
            *((self._check_selection, scan, selection) for selection in selections),
            *((self._check_id, row) for row in rng.sample(with_streams, min(len(with_streams), 5))),
            *((self._check_query, live, self._any_items()) for _ in range(2 * HAS_QUERIES)),
        ]
        rng.shuffle(checks)
        for check, *arguments in checks:
            check(*arguments)

    def follow(self):
        """A subscription that has caught up gets the new events that it selects."""
        selection, start = self._any_selection(), self.history.end
        with self.store.subscribe(start, **selection) as subscription:
            assert not _until_caught_up(subscription)
            self.append(150)
            self.append(20)
            new = [row for row in self.history.rows if row.position >= start]
            expected = _selected(new, **selection)
            assert rows_of(islice(filter(_is_event, subscription), len(expected))) == expected

    def _check_stream(self, live, stream):
        store, rng, expected = self.store, self._rng, _selected(live, stream=stream)
        loaded = store.load(stream)
        assert rows_of(loaded.events) == expected, (stream, {*rows_of(loaded.events)} ^ {*expected})
        assert not expected or loaded.version == expected[-1].version
        start = rng.choice(expected).version if expected else 0
        later = [row for row in expected if row.version >= start]
        assert rows_of(store.read(stream, start)) == later, (stream, start)
        earlier = [row for row in expected[::-1] if row.version <= start]
        assert rows_of(store.read(stream, start, reverse=True)) == earlier, (stream, start)
        wrong = [ABSENT if expected else PRESENT, self.history.next_versions()[stream]]
        wrong += [row.version for row in expected[-2:-1]]
        with pytest.raises(WrongExpectedVersion):
            store.append(stream, NewEvent("", "refused"), expected=rng.choice(wrong))

    def _check_list(self, live, prefix):
        expected = sorted({row.stream for row in _selected(live, prefix=prefix)})
        if HAS_QUERIES:  # earlier releases list the empty key of the events without a stream
            expected = list(filter(None, expected))
        assert list(self.store.list_streams(prefix)) == expected, prefix

    def _check_query(self, live, items):
        query = reduce(or_, [eventstore.Query(*item, stream=stream) for *item, stream in items])
        expected = [row for row in live if any(_matches(row, *item) for item in items)]
        rows = self._rng.choice([expected or live, live])
        position = self._rng.choice([row.position for row in rows] or [self.history.start])
        later = [row for row in expected if row.position >= position]
        earlier = [row for row in expected[::-1] if row.position <= position]
        store, limit = self.store, self._rng.choice([1, 7, None])
        self._check_condition(query, position - 1, later)
        assert rows_of(store.load(query)) == expected, query
        assert rows_of(store.read(query, position, limit=limit)) == later[:limit], query
        backward = store.read(query, position, reverse=True, limit=limit)
        assert rows_of(backward) == earlier[:limit], query
        if self.history.start:
            assert self._conflict(query, None).cause == "expired"
        else:
            self._check_condition(query, None, expected)

    def _check_condition(self, query, after, matching):
        """Only those that fail, because other threads check at the same time."""
        if matching:
            conflict = self._conflict(query, after)
            assert (conflict.cause, conflict.position) == ("appended", matching[0].position), query

    def _conflict(self, query, after):
        with pytest.raises(quorumlog.QueryConflict) as raised:
            self.store.append(None, NewEvent("", "refused"), unless=query, after=after)
        return raised.value

    def _check_id(self, row):
        again = self.store.append(*_new_event(row), expected=ABSENT)
        assert (again.is_duplicate, again.position, again.version) == (
            True,
            row.position,
            row.version,
        )
        with pytest.raises(RecordIdReused):
            self.store.append(*_new_event(row._replace(data="other")))

    def _check_selection(self, scan, selection):
        rng, expected = self._rng, _selected(scan, **selection)
        selection = {**selection, "allow_follower": rng.random() < 0.3}
        first = rng.choice([scan[0], rng.choice(scan), rng.choice(expected or scan)]).position
        last = rng.choice([scan[-1], rng.choice(scan), rng.choice(expected or scan)]).position
        what = f"{selection} from {first}, or back from {last}"
        later = [row for row in expected if row.position >= first]
        earlier = [row for row in expected if row.position <= last]
        self._compare(rows_of(self.store.read_all(first, **selection)), later, what)
        backward = rows_of(self.store.read_all(last, reverse=True, **selection))
        self._compare(backward[::-1], earlier, what)
        with self.store.subscribe(first, **selection) as subscription:
            self._compare(_until_caught_up(subscription), later, what)

    def _compare(self, found, expected, what):
        """Once scavenging has begun, each replica drops deleted events at its own time."""
        history = self.history
        if history.is_scavenged:
            assert found == sorted(set(found)), what
            optional = set(filter(history.is_deleted, history.rows))
            found = [row for row in found if row not in optional]
            expected = [row for row in expected if row not in optional]
        missing, surplus = set(expected) - set(found), set(found) - set(expected)
        assert found == expected, f"{what}: {sorted(missing)[:3]=}, {sorted(surplus)[:3]=}"

    def _any_selection(self):
        rng = self._rng
        filters = {
            "types": rng.sample([*_TYPES, STREAM_DELETED, "none"], rng.choice([1, 1, 2, 3])),
            "prefix": rng.choice(_PREFIXES),
        }
        if "correlation_id" in signature(self.store.read_all).parameters:
            filters["correlation_id"] = rng.choice(list(_CORRELATIONS)) or "none"
        return dict(rng.sample(list(filters.items()), rng.choice([1, 1, 1, 2])))

    def _any_items(self):
        rng = self._rng
        return [
            (
                rng.sample([*_TYPES, "none"], rng.choice([0, 0, 1, 3])),
                rng.sample(list(_TAGS), rng.choice([0, 1, 1, 2])),
                rng.choice([None, None, self._any(_STREAMS)]),
            )
            for _ in range(rng.choice([1, 1, 3]))
        ]

    def _any(self, weights):
        return self._rng.choices(list(weights), list(weights.values()))[0]


def _new_event(row):
    options = {"id": UUID(row.id), "correlation_id": row.correlation_id}
    if HAS_QUERIES:
        options["tags"] = tags_for(row.id)
    return row.stream or None, NewEvent(row.data, row.type, **options)


def _matches(row, types, tags, stream):
    is_selected = (not types or row.type in types) and stream in (None, row.stream)
    return is_selected and (not tags or set(tags) <= set(tags_for(row.id)))


def _selected(rows, stream=None, types=None, prefix="", correlation_id=None):
    return [
        row
        for row in rows
        if stream in (None, row.stream)
        and (types is None or row.type in types)
        and row.stream.startswith(prefix)
        and correlation_id in (None, row.correlation_id)
    ]


def _is_event(item):
    return isinstance(item, Event)


def _until_caught_up(subscription):
    return rows_of(takewhile(_is_event, subscription))
