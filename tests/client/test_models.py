"""The public dataclasses are frozen, and take type arguments."""

from dataclasses import FrozenInstanceError, fields, is_dataclass
from importlib import import_module

import pytest

from quorumlog import ConsumedBatch, RecordData
from quorumlog.coordination import Change, Entry
from quorumlog.eventstore import Aggregate, LoadedStream


@pytest.mark.parametrize("kind", [Aggregate, Change, ConsumedBatch, Entry, LoadedStream])
def test_a_generic_value_is_created_with_its_type_argument(kind):
    values = {each.name: () for each in fields(kind) if each.init}
    assert type(kind[bytes](**values)) is kind


def test_a_record_is_created_with_its_type_argument():
    assert RecordData[bytes](b"value") == RecordData(b"value")


@pytest.mark.parametrize("package", ["", ".coordination", ".eventstore", ".projections"])
def test_the_fields_of_a_frozen_value_cannot_be_changed(package):
    module = import_module(f"quorumlog{package}")
    public = [getattr(module, name) for name in module.__all__]
    kinds = [each for each in public if isinstance(each, type) and is_dataclass(each)]
    frozen = [each for each in kinds if each.__dataclass_params__.frozen]
    assert frozen
    for kind in frozen:
        value = object.__new__(kind)
        with pytest.raises(FrozenInstanceError):
            setattr(value, fields(kind)[0].name, None)
        with pytest.raises(FrozenInstanceError):
            delattr(value, fields(kind)[0].name)
