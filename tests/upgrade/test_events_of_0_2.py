"""Release 0.2 and this one read each other's events, with all features of their classes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import quorumlog
from quorumlog.eventstore import EventTypes
from support.event_classes import EQUAL, HARMLESS, MISREAD_BY_0_2
from upgrade.release import RELEASE_0_2, source_of

_EVENTS = MISREAD_BY_0_2 | EQUAL | HARMLESS
_CODECS = ("json", "msgpack")

_PROGRAM = """
import sys
import quorumlog
from quorumlog.eventstore import EventTypes
from support.event_classes import EQUAL, HARMLESS, MISREAD_BY_0_2

assert quorumlog.__file__.startswith(sys.argv[2])
events = MISREAD_BY_0_2 | EQUAL | HARMLESS
for codec in ("json", "msgpack"):
    types = EventTypes(codec=codec)
    for name, event in events.items():
        types.add(type(event), name)
    with quorumlog.open_event_store(f"{sys.argv[1]}/{codec}", types=types) as store:
        read = {each.type: each for each in store.load("new")}
        assert {name: read[name].data for name in EQUAL} == EQUAL
        store.append("old", *events.values())
"""


def _types(codec: str) -> EventTypes:
    types = EventTypes(codec=codec)
    for name, event in _EVENTS.items():
        types.add(type(event), name)
    return types


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*will not equal the appended one")
def test_events_of_0_2_are_read_as_they_were_appended_and_new_ones_have_the_same_bytes(
    tmp_path: Path,
) -> None:
    for codec in _CODECS:
        with quorumlog.open_event_store(tmp_path / codec, types=_types(codec)) as store:
            store.append("new", *_EVENTS.values())
    source = source_of(RELEASE_0_2)
    subprocess.run(
        [sys.executable, "-c", _PROGRAM, tmp_path, source],
        env={**os.environ, "PYTHONPATH": f"{source}:{Path(__file__).parents[1]}"},
        check=True,
    )
    for codec in _CODECS:
        with quorumlog.open_event_store(tmp_path / codec, types=_types(codec)) as store:
            old, new = store.load("old"), store.load("new")
        read = {each.type: each.data for each in old if each.type not in HARMLESS}
        assert read == MISREAD_BY_0_2 | EQUAL
        # So an append that is repeated after the upgrade is still a duplicate.
        assert [each.record.value for each in old] == [each.record.value for each in new]
