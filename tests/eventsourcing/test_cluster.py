"""The same recorders on topics of a cluster."""

import os

import pytest
from eventsourcing.dcb.api import DCBEvent, DCBQuery, DCBQueryItem
from eventsourcing.dcb.tests import DCBRecorderTestCase
from eventsourcing.tests import persistence as cases
from eventsourcing.tests import projection as projection_cases

from quorumlog.eventsourcing import QuorumlogFactory
from support.event_counters import EventCounters

pytestmark = pytest.mark.cluster


class ClusterCase:
    @pytest.fixture(autouse=True)
    def _factory(self, quorumlog_server, monkeypatch):
        monkeypatch.delenv("QUORUMLOG_PATH")
        monkeypatch.setenv("QUORUMLOG_SERVER", quorumlog_server)
        self.factory = QuorumlogFactory(os.environ)
        yield
        self.factory.close()


class TestApplicationRecorder(ClusterCase, cases.ApplicationRecorderTestCase):
    def create_recorder(self):
        return self.factory.application_recorder()

    def test_insert_subscribe(self):
        self.optional_test_insert_subscribe()


class TestProcessRecorder(ClusterCase, cases.ProcessRecorderTestCase):
    def create_recorder(self):
        return self.factory.process_recorder()


class TestSnapshotRecorder(ClusterCase, cases.AggregateRecorderTestCase):
    def create_recorder(self):
        return self.factory.aggregate_recorder("snapshots")


class TestTrackingRecorder(ClusterCase, cases.TrackingRecorderTestCase):
    def create_recorder(self):
        return self.factory.tracking_recorder()


class TestDCBRecorder(ClusterCase, DCBRecorderTestCase):
    def test_append_read(self):
        self._test_append_read(self.factory.dcb_recorder())

    def test_append_subscribe(self):
        self._test_append_subscribe(self.factory.dcb_recorder())

    def test_a_limit_may_exceed_the_field_of_a_request(self):
        recorder = self.factory.dcb_recorder()
        recorder.append([DCBEvent("Paid", b"", ["a"])])
        assert recorder.read(DCBQuery([DCBQueryItem(tags=["a"])]), limit=1 << 40).head == 1


class TestProjection(ClusterCase, projection_cases.AggregateEventCountersProjectionTestCase):
    view_class = EventCounters


del DCBRecorderTestCase
