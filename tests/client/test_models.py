"""The public dataclasses behave as in earlier releases."""

import pickle
from dataclasses import FrozenInstanceError, astuple, fields, is_dataclass
from importlib import import_module

import pytest

from quorumlog import ClosedReplicaInfo, ConsumedBatch, RecordData, TopicConfig
from quorumlog.coordination import Change, Entry
from quorumlog.eventstore import Aggregate, LoadedStream

PICKLE_OF_0_5 = (
    b"ccopy_reg\n_reconstructor\np0\n(cquorumlog.client.models\nClosedReplicaInf"
    b"o\np1\nc__builtin__\nobject\np2\nNtp3\nRp4\n(lp5\nI0\naI1\naI2\naI3\nab."
)


def test_a_frozen_value_is_pickled():
    config = TopicConfig(retention_records=2)
    assert pickle.loads(pickle.dumps(config)) == config


def test_the_pickle_of_a_class_that_has_moved_loads():
    loaded = pickle.loads(PICKLE_OF_0_5)
    assert (type(loaded), astuple(loaded)[:2]) == (ClosedReplicaInfo, (0, 1))


@pytest.mark.parametrize("kind", [Aggregate, Change, ConsumedBatch, Entry, LoadedStream])
def test_a_generic_value_is_created_with_its_type_argument(kind):
    values = {each.name: () for each in fields(kind) if each.init}
    assert type(kind[bytes](**values)) is kind


def test_a_record_is_created_with_its_type_argument():
    assert RecordData[bytes](b"value") == RecordData(b"value")


@pytest.mark.parametrize("package", ["", ".coordination", ".eventstore", ".projections"])
def test_a_subclass_of_a_frozen_value_assigns_only_its_own_attributes(package):
    module = import_module(f"quorumlog{package}")
    public = [getattr(module, name) for name in module.__all__]
    kinds = [each for each in public if isinstance(each, type) and is_dataclass(each)]
    frozen = [each for each in kinds if each.__dataclass_params__.frozen]
    assert frozen
    for kind in frozen:
        value = object.__new__(type("Own", (kind,), {}))
        value.note = "own"
        assert value.note == "own"
        del value.note
        with pytest.raises(FrozenInstanceError):
            setattr(value, fields(kind)[0].name, None)
        with pytest.raises(FrozenInstanceError):
            delattr(value, fields(kind)[0].name)
