"""The pickles of each release load, as a cache or a task queue may have kept them.

``make_pickles.py`` has written them with the code of that release.
"""

import base64
import dataclasses
import json
import pickle
import sys
from collections.abc import Mapping
from enum import Enum
from pathlib import Path

import pytest

from quorumlog.protocol.releases import level_text
from quorumlog.types import subclassable
from upgrade.make_pickles import CLASSES, described, entry_of, has_sample, items_of, samples

WITHOUT_SAMPLE = {
    "It holds a future.": "SubmittedRun SyncSubmittedRun",
    "It is only an interface.": "LocatedRecord Machine Resolver SubjectKeys",
    "It belongs to a connection, an open file, a process, a thread or an event loop.": """
        Aggregates AsyncAggregates AsyncClient AsyncCoordinator AsyncElection AsyncEventStore
        AsyncHeldLock AsyncLeadership AsyncLease AsyncLock AsyncLog AsyncLogRead
        AsyncProjectionRunner AsyncRelay AsyncSubscription AsyncTable AsyncTables
        AsyncTopicEventStore AsyncTransaction AsyncWatch Client Cluster ClusterNode Consumer
        Coordinator Election EmbeddedLog EventStore Gossip Granting Group GroupConsumer
        GroupTransaction HeldLock Job Leadership Lease Lock LogFollower LogRead MemoryClient
        MemoryNode MultiTopicConsumer Node Opening OpeningStore Permissions Producer
        ProjectionRunner Queue QuorumlogAggregateRecorder QuorumlogApplicationRecorder
        QuorumlogDCBRecorder QuorumlogFactory QuorumlogProcessRecorder QuorumlogTrackingRecorder
        ReadModel Relay Replicated SqliteSubjectKeys Subscription SyncConsumer SyncGroup
        SyncGroupConsumer SyncGroupTransaction SyncJob SyncMultiTopicConsumer SyncPermissions
        SyncProducer SyncQueue Table Tables TopicEventStore Transaction Watch
    """,
}
RENAMED = {"HousekeepingReport": "MaintenanceReport", "sleep_after_s": "quiesce_after_s"}

RELEASES = [(0, minor) for minor in range(1, 8)]
"""Those whose pickles are recorded."""

pytestmark = pytest.mark.filterwarnings("ignore:Pickle, copy, and deepcopy support")  # of itertools
with_releases = pytest.mark.parametrize("release", [level_text(each) for each in RELEASES])


def pickles_of(release):
    """The entries without those that the release itself could not pickle and load."""
    entries = json.loads(Path(__file__).with_name(f"pickles-{release}.json").read_text())
    # This test double had other parts in 0.1, and Python 3.14 no longer pickles its counter.
    if release == "0.1" or sys.version_info >= (3, 14):
        del entries["InMemoryGroup"]
    return {RENAMED.get(name, name): each for name, each in entries.items() if "pickle" in each}


@pytest.fixture(scope="module")
def present():
    return samples()


def check_value(value, recorded):
    """``value`` has the recorded attributes, and equals a new value that is given only these."""
    if isinstance(recorded, dict):
        attributes = {RENAMED.get(name, name): each for name, each in recorded.items()}
        for name, each in attributes.items():
            check_value(getattr(value, name), each)
        if dataclasses.is_dataclass(value) or isinstance(value, tuple):
            arguments = {name: getattr(value, name) for name in attributes}
            arguments.pop("event_time_ms", None)  # not an item of a record
            assert type(value)(**arguments) == value
    elif isinstance(recorded, list):
        assert isinstance(value, Mapping | list | tuple | frozenset)
        for item, each in zip(items_of(value), recorded, strict=True):
            check_value(item, each)
    else:
        assert described(value) == recorded


def check_nothing_is_unset(loaded, new):
    """Its methods find the private attributes too, at any depth."""
    if isinstance(new, dict):
        for key in new.keys() & loaded.keys():
            check_nothing_is_unset(loaded[key], new[key])
    elif type(new).__module__.startswith("quorumlog") and not isinstance(new, Enum):
        for name, value in getattr(new, "__dict__", {}).items():
            check_nothing_is_unset(getattr(loaded, name), value)


def check_entry(entry, new):
    loaded = pickle.loads(base64.b64decode(entry["pickle"]))
    assert isinstance(new, type(loaded))
    check_value(loaded, entry["value"])
    if type(loaded) is type(new):  # an event that was read has a subclass
        check_nothing_is_unset(loaded, new)
    assert str(loaded)
    assert repr(loaded)
    assert described(pickle.loads(pickle.dumps(loaded))) == described(loaded)


@with_releases
def test_the_pickles_of_a_release_load_equal_new_values_and_print(release, present):
    failures = []
    for name, entry in pickles_of(release).items():
        try:
            check_entry(entry, present[name])
        except Exception as error:
            failures.append(f"{name}: {error!r:.200}")
    assert not failures, "\n".join(failures)


def is_pickled_by_position(kind):
    is_frozen = dataclasses.is_dataclass(kind) and kind.__dataclass_params__.frozen
    return is_frozen and "__slots__" in vars(kind)


@with_releases
def test_each_value_reaches_its_field_also_in_a_subclass(release):
    """The samples cannot show that for two fields with equal values."""
    for name, entry in pickles_of(release).items():
        if is_pickled_by_position(CLASSES.get(name)):
            own = ("own", str, dataclasses.field(default="", kw_only=True))
            subclass = dataclasses.make_dataclass("Own", [own], bases=(CLASSES[name],), frozen=True)
            state = [*(RENAMED.get(each, each) for each in entry["value"]), "own"]
            value = object.__new__(subclass)
            value.__setstate__(state)
            found = [getattr(value, each) for each in state]
            assert found == state, f"add the new fields of {name} to ADDED_FIELDS"


def test_new_fields_come_last_so_that_release_0_7_loads_the_pickles_of_this_one():
    for name, entry in pickles_of(level_text(max(RELEASES))).items():
        if is_pickled_by_position(CLASSES.get(name)):
            names = [each.name for each in dataclasses.fields(CLASSES[name])]
            assert names[: len(entry["value"])] == list(entry["value"])


def test_new_fields_get_their_defaults_without_an_entry():
    @subclassable
    @dataclasses.dataclass(frozen=True, slots=True)
    class Grown:
        old: int
        number: int = 2
        items: list = dataclasses.field(default_factory=list)

    value = object.__new__(Grown)
    value.__setstate__([1])
    assert value == Grown(1)


def test_each_public_class_has_a_sample_or_a_reason():
    excused = " ".join(WITHOUT_SAMPLE.values()).split()
    assert sorted(name for name, kind in CLASSES.items() if not has_sample(kind)) == sorted(excused)


def test_each_public_frozen_dataclass_is_prepared_for_new_fields():
    kinds = filter(is_pickled_by_position, CLASSES.values())
    assert [each for each in kinds if each.__setstate__.__module__ != subclassable.__module__] == []


def test_this_release_pickles_what_any_release_could(present):
    for name in {name for release in RELEASES for name in pickles_of(level_text(release))}:
        entry = entry_of(present[name])
        assert "pickle" in entry, (name, entry)
        check_entry(entry, present[name])
