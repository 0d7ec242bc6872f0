"""For Django's test runner."""

from contextlib import suppress

import pytest
from django.core.management import call_command
from django.db import connection, connections, transaction
from django.test import TestCase, TransactionTestCase

import quorumlog
from quorumlog.django.models import OutboxRow
from quorumlog.outbox import Outbox, Relay

outbox = Outbox()


class InOneTransaction(TestCase):
    def test_the_model_shows_rows(self):
        outbox.add(connection, "t", b"v")
        row = OutboxRow.objects.get()
        assert (row.topic, bytes(row.record_value), row.is_refused) == ("t", b"v", False)
        assert row.created_at.tzinfo

    def test_topics_differ_in_case(self):
        outbox.add(connection, "t", b"v")
        assert not OutboxRow.objects.filter(topic="T").exists()

    def test_create_tables_does_not_commit(self):
        with transaction.atomic():
            outbox.add(connection, "t", b"v")
            outbox.create_tables(connection)
            transaction.set_rollback(True)
        assert not OutboxRow.objects.exists()


class WithMigrations(TransactionTestCase):
    def test_migrations_keep_existing_tables(self):
        call_command("makemigrations", check=True, dry_run=True)
        call_command("migrate", "quorumlog", "zero")
        assert connection.introspection.table_names() == ["django_migrations"]
        outbox.create_tables(connection)
        with transaction.atomic():
            outbox.add(connection, "t", b"v")
        call_command("migrate")
        assert OutboxRow.objects.count() == 1


class WithCommits(TransactionTestCase):
    databases = "__all__"

    def setUp(self):
        assert not OutboxRow.objects.exists()

    def test_a_row_outside_atomic_is_refused(self):
        with pytest.raises(quorumlog.InvalidArgument, match=r"atomic.using='default'"):
            outbox.add(connection, "t", b"v")
        with transaction.atomic(), pytest.raises(quorumlog.InvalidArgument, match="'other'"):
            outbox.add(connections["other"], "t", b"v")
        assert not OutboxRow.objects.exists()
        assert not OutboxRow.objects.using("other").exists()

    def test_only_committed_rows_are_relayed(self):
        binary = bytes(range(256))
        with transaction.atomic():
            outbox.add(connection, "t", binary)
            with suppress(KeyError), transaction.atomic():
                outbox.add(connection, "t", b"behind a savepoint")
                raise KeyError
            with connection.cursor() as cursor:
                outbox.add(cursor, "t", b"cursor")
        with transaction.atomic():
            outbox.add(connection, "t", b"rolled back")
            with transaction.atomic(using="other"):
                outbox.add(connections["other"], "t", b"other")
            transaction.set_rollback(True)
        with transaction.atomic():
            outbox.add(connection, "missing", b"v")
        with quorumlog.connect("memory:") as client:
            client.create_topic("t")
            assert Relay(outbox, connection, client).drain() == 2
            assert Relay(outbox, connections["other"], client).drain() == 1
            with client.consumer("t", follow=False) as consumer:
                assert [record.value for record in consumer] == [binary, b"cursor", b"other"]
        [failed] = outbox.failed(connection)
        outbox.discard(connection, [failed.id])
        assert not OutboxRow.objects.exists()
