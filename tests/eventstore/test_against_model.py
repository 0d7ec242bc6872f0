"""Random calls, compared with lists in memory."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

import pytest

from quorumlog import ABSENT, PRESENT, WrongExpectedVersion
from quorumlog.eventstore import STREAM_DELETED, CaughtUp, NewEvent
from quorumlog.types import KeyState
from support.thorough import times


@dataclass
class Stream:
    """``events`` has the versions and the data of the events that can be read."""

    next_version: int = 0
    events: list[tuple[int, object]] = field(default_factory=list)

    def meets(self, expected: int | KeyState) -> bool:
        if isinstance(expected, KeyState):
            return bool(self.events) == (expected is PRESENT)
        return self.next_version == expected + 1


class Model:
    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.streams = {name: Stream() for name in ("a", "b", "ab")}
        self.log: list[tuple[str, int, object]] = []

    def expectation(self, stream: Stream) -> int | KeyState:
        return self.rng.choice(
            [ABSENT, PRESENT, max(stream.next_version - self.rng.randint(1, 2), 0)]
        )

    def append(self, store: Any) -> None:
        names = self.rng.choices(list(self.streams), k=self.rng.randint(1, 4))
        checked = self.rng.sample(list(self.streams), self.rng.randint(0, 2))
        expected = {name: self.expectation(self.streams[name]) for name in checked}
        failed = [name for name in checked if not self.streams[name].meets(expected[name])]
        events = [(name, len(self.log) + number) for number, name in enumerate(names)]
        new = [(name, NewEvent(data, "t")) for name, data in events]
        if failed:
            with pytest.raises(WrongExpectedVersion) as caught:
                store.append_batch(new, expected=expected)
            assert [each.stream for each in caught.value.failed] == failed
            return
        store.append_batch(new, expected=expected)
        for name, data in events:
            self.add(name, data)

    def add(self, name: str, data: object) -> None:
        stream = self.streams[name]
        self.log.append((name, stream.next_version, data))
        if data is None:
            stream.events.clear()
        else:
            stream.events.append((stream.next_version, data))
        stream.next_version += 1

    def delete(self, store: Any) -> None:
        name = self.rng.choice(list(self.streams))
        assert store.delete(name) == bool(self.streams[name].events)
        if self.streams[name].events:
            self.add(name, None)

    def truncate(self, store: Any) -> None:
        name = self.rng.choice(list(self.streams))
        stream = self.streams[name]
        version = self.rng.randint(0, stream.next_version + 1)
        store.truncate(name, version)
        stream.events = [each for each in stream.events[:-1] if each[0] >= version] + stream.events[
            -1:
        ]

    def check(self, store: Any) -> None:
        for name, stream in self.streams.items():
            assert [(each.version, each.data) for each in store.load(name)] == stream.events
            start = self.rng.randint(0, stream.next_version + 1)
            assert [each.version for each in store.read(name, start, reverse=True)] == [
                version for version, _ in stream.events[::-1] if version <= start
            ]
        assert list(store.list_streams("a")) == [
            name for name in ("a", "ab") if self.streams[name].events
        ]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(times(2, 6)))
def test_a_store_behaves_as_its_model(
    seed: int, open_store: Callable[..., Any], tmp_path: Path
) -> None:
    model = Model(Random(seed))
    store = open_store(tmp_path, fsync="never", segment_bytes=2048)
    subscription = store.subscribe()
    followed: list[tuple[str, int, object]] = []
    for number in range(120):
        calls = [model.append, model.delete, model.truncate, model.check]
        model.rng.choices(calls, [8, 1, 1, 1])[0](store)
        while len(followed) < len(model.log):
            item = next(subscription)
            if not isinstance(item, CaughtUp):
                assert (item.type == STREAM_DELETED) == (item.data is None)
                followed.append((item.stream, item.version, item.data))
        if number % 40 == 39:
            store.close()
            if model.rng.random() < 0.5:
                for file in tmp_path.glob("keys-*.run"):
                    file.unlink()
            store = open_store(tmp_path, fsync="never", segment_bytes=2048)
            subscription = store.subscribe(len(followed))
    model.check(store)
    assert followed == model.log
    assert [(each.stream, each.version, each.data) for each in store.read_all()] == model.log
    assert list(store.read_all(reverse=True)) == list(store.read_all())[::-1]
