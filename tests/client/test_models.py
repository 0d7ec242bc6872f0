"""The public dataclasses behave as in earlier releases."""

import pickle
from dataclasses import astuple, fields

import pytest

from quorumlog import ClosedReplicaInfo, ConsumedBatch, TopicConfig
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
