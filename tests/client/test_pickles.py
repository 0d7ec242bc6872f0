"""The public values can be pickled, for process pools and task queues.

The arguments of dataclasses, named tuples and errors follow from their annotations, so only other
classes need an entry here.
"""

import asyncio
import dataclasses
import inspect
import pickle
import sys
import typing
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from enum import Enum
from functools import cache
from tempfile import TemporaryDirectory
from types import UnionType
from uuid import UUID

import quorumlog
from upgrade.make_data import Ledger
from upgrade.public_objects import public_objects

CLASSES = {kind.__name__: kind for kind in public_objects().values() if isinstance(kind, type)}


def stored_record(**options):
    with TemporaryDirectory() as directory, quorumlog.open(directory) as log:
        log.append(b"value", key=b"key", headers={"name": b"header"}, **options)
        (record,) = log.read()
    return record


def stored_event():
    with TemporaryDirectory() as directory, quorumlog.open_event_store(directory) as store:
        store.append("stream", CLASSES["NewEvent"]({"amount": 1}, "paid"))
        (event,) = store.read_all()
    return event


def consumed_batch():
    with quorumlog.connect("memory:") as client:
        client.create_topic("topic")
        with client.producer("topic") as producer:
            producer.send(b"value", key=b"key")
        with client.consumer("topic", start="earliest", follow=False) as consumer:
            (batch,) = consumer.batches()
    return batch


def group_with_a_command(kind):
    group = kind(Ledger())
    asyncio.run(group.propose(b"line"))
    return group


def types_with_an_event(kind):
    types = kind()
    types.add(dict, "paid")  # the codec of a class has local functions, which pickle refuses
    return types


MAKERS = {
    "Codec": lambda kind: kind(str.encode, bytes.decode),
    "ConsumedBatch": lambda _: consumed_batch(),
    "Event": lambda _: stored_event(),
    "EventTypes": types_with_an_event,
    "Fold": lambda _: sample_of(CLASSES["Query"]).fold(list, list.append),
    "InMemoryGroup": group_with_a_command,
    "Listing": lambda kind: kind([sample_of(CLASSES["Entry"])], 7),
    "Outbox": lambda kind: kind(None, "outgoing"),
    "Projection": lambda kind: kind("payments", version=2),
    "Query": lambda kind: kind(["paid"], ["order:7"]),
    "Rule": lambda kind: kind("ann", "read", "topic:orders"),
    "SubjectRule": lambda kind: kind("CN=ann", "ann"),
    "UndecodableValue": lambda kind: kind(sample_of(CLASSES["ConsumedRecord"]), "ValueError"),
}

_PLAIN = {
    bool: True,
    UUID: UUID(int=1),
    range: range(3),
    datetime: datetime(2020, 1, 2, tzinfo=UTC),
}


def has_sample(kind):
    if kind.__name__.endswith("SubmittedRun"):  # it holds a future
        return False
    is_value = dataclasses.is_dataclass(kind) or issubclass(kind, tuple | Enum | BaseException)
    return is_value or kind.__name__ in MAKERS


@cache
def sample_of(kind):
    if kind.__name__ in MAKERS:
        return MAKERS[kind.__name__](kind)
    if issubclass(kind, Enum):
        return next(iter(kind))
    if issubclass(kind, BaseException) and not inspect.isfunction(kind.__init__):
        return kind("message")
    annotated = kind if issubclass(kind, tuple) else kind.__init__
    hints = typing.get_type_hints(annotated, CLASSES | vars(sys.modules[kind.__module__]))
    parameters = inspect.signature(kind).parameters
    required = [name for name, each in parameters.items() if each.default is each.empty]
    arguments = {name: _argument(hints[name], name) for name in required}
    for name in parameters:
        if kind in typing.get_args(hints.get(name)):
            continue  # a sample cannot contain itself
        # An option keeps its default if the class refuses the value, or pickle does.
        with suppress(Exception):
            extended = arguments | {name: _argument(hints[name], name)}
            pickle.dumps(kind(**extended))
            arguments = extended
    return kind(**arguments)


def _argument(hint, name):
    """A value that depends on ``name``, so that exchanged fields differ."""
    hint = getattr(hint, "__supertype__", hint)
    kind, inner = typing.get_origin(hint) or hint, typing.get_args(hint)
    if kind in _PLAIN:
        return _PLAIN[kind]
    if kind in (int, float):
        return kind(zlib.crc32(name.encode()) % 100_000)
    if kind is str:
        return f"/{name}"  # a relative path would get the working directory
    if kind in (bytes, object, typing.Any) or isinstance(kind, typing.TypeVar):
        return name.encode()
    if kind is typing.Literal:
        return inner[0]
    if kind in (UnionType, typing.Union):
        return _argument(inner[0], name)
    if kind in (dict, Mapping):
        return {_argument(inner[0], name): _argument(inner[1], name)}
    if kind in (tuple, list, frozenset, Sequence):
        items = [_argument(each, name) for each in inner if each is not ...]
        return tuple(items) if kind is Sequence else kind(items)
    return sample_of(kind)


def attributes_of(value):
    """The names of the fields, or else of the public attributes."""
    if dataclasses.is_dataclass(value):
        return [field.name for field in dataclasses.fields(value)]
    names = [*getattr(value, "_fields", ()), *getattr(value, "__dict__", ())]
    if isinstance(value, BaseException):
        names.append("args")
    if isinstance(value, CLASSES["Event"]):
        names += ["record", "data"]
    return [name for name in names if not name.startswith("_")]


def described(value):
    """A dict for an instance of a class of quorumlog, a list for a collection, or else a text."""
    if type(value).__module__.startswith("quorumlog") and not isinstance(value, Enum):
        return {name: described(getattr(value, name)) for name in attributes_of(value)}
    if isinstance(value, Mapping | list | tuple | frozenset):
        return [described(each) for each in items_of(value)]
    if callable(value):
        return "callable"
    return str(value) if isinstance(value, Enum) else repr(value)


def items_of(collection):
    return list(collection.items() if isinstance(collection, Mapping) else collection)


def check_pickle(value):
    loaded = pickle.loads(pickle.dumps(value))
    assert described(loaded) == described(value)
    has_errors = hasattr(value, "errors") or hasattr(value, "error")  # which equal only themselves
    if (dataclasses.is_dataclass(value) or isinstance(value, tuple)) and not has_errors:
        assert loaded == value
    assert repr(loaded)


def test_each_public_value_is_equal_after_pickling():
    for kind in CLASSES.values():
        if has_sample(kind):
            check_pickle(sample_of(kind))


def test_a_record_that_was_read_is_equal_after_pickling():
    check_pickle(stored_record())
    check_pickle(stored_record(timestamp=1000))


def test_the_codec_for_json_is_pickled():
    assert pickle.loads(pickle.dumps(quorumlog.JSON)).decode(b"[1]") == [1]


def test_the_fields_of_each_public_value_have_types_at_run_time():
    """pydantic and FastAPI need them to serialize a result."""
    with_slow_imports = {"LogConfig", "MaintenanceReport"}
    for name, kind in CLASSES.items():
        is_value = dataclasses.is_dataclass(kind) or issubclass(kind, tuple)
        if is_value and name not in with_slow_imports:
            typing.get_type_hints(kind)
