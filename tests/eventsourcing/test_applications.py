"""The test cases of the library for applications and their factories, on logs."""

import os

import pytest
from eventsourcing.persistence import DataError
from eventsourcing.tests import application as cases
from eventsourcing.tests.persistence import InfrastructureFactoryTestCase
from eventsourcing.utils import Environment

from quorumlog.eventsourcing import QuorumlogFactory
from quorumlog.eventsourcing.recorders import (
    QuorumlogAggregateRecorder,
    QuorumlogApplicationRecorder,
    QuorumlogProcessRecorder,
    QuorumlogTrackingRecorder,
)
from support.event_counters import EventCounters


class TestExampleApplication(cases.ExampleApplicationTestCase):
    expected_factory_topic = "quorumlog.eventsourcing.factory:QuorumlogFactory"


# One of the tests uses a deprecated property of the library.
@pytest.mark.filterwarnings("default::DeprecationWarning")
class TestApplication(cases.ApplicationTestCase):
    pass


class TestFactory(InfrastructureFactoryTestCase):
    def setUp(self):
        self.env = Environment(env=os.environ)
        super().setUp()

    def expected_factory_class(self):
        return QuorumlogFactory

    def expected_aggregate_recorder_class(self):
        return QuorumlogAggregateRecorder

    def expected_application_recorder_class(self):
        return QuorumlogApplicationRecorder

    def expected_tracking_recorder_class(self):
        return QuorumlogTrackingRecorder

    def tracking_recorder_subclass(self):
        return EventCounters

    def expected_process_recorder_class(self):
        return QuorumlogProcessRecorder


del InfrastructureFactoryTestCase


@pytest.mark.parametrize("given", [{}, {"QUORUMLOG_SERVER": "", "QUORUMLOG_PATH": ""}])
def test_a_missing_address_is_an_error_that_names_the_settings(given):
    with pytest.raises(DataError, match="neither QUORUMLOG_SERVER nor QUORUMLOG_PATH"):
        QuorumlogFactory(given)
